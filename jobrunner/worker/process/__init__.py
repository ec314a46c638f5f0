"""The worker's child processes (fork servers and slots), and the pool that supervises them."""
