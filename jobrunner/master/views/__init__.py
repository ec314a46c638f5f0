"""Read-only queries on the replicated state, for `status`, REST and workers."""
