"""The map side of the shuffle: buffers, combines and writes map output, and serves it to reducers."""
