"""The worker's long-lived process: event loop, master session, artifact cache and HTTP server."""
