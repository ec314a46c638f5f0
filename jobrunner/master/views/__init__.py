"""Read-only queries on the replicated state, for `status`, REST and workers.

`jobs` covers jobs, workers and the change feed, `tasks` individual tasks, and `wait_reasons` why a job is waiting.
`timeline` collects the attempt timings on which performance advice is based.
"""
