"""One benchmark with an entry for every source, operation and writer."""
