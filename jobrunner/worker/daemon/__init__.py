"""The worker's long-lived process: `agent` (event loop), `master_session`, `artifact_cache` and `server`."""
