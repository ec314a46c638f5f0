"""The reduce side of the shuffle: fetches a partition and reduces its groups."""
