"""The master process: its server, request handlers and integrations. All I/O of a master is here or in `group`."""
