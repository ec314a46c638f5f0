"""Stand-ins for the other side of a client, a server or a worker."""
