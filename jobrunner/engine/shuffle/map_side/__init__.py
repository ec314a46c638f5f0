"""The map side of the shuffle: buffering, combining and writing map output, and serving it to reducers."""
