"""The reduce side of the shuffle: fetching a partition and reducing its groups."""
