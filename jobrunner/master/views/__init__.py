"""Read-only queries on the replicated state, for `status`, REST and workers.

`jobs` covers jobs, workers and what has changed since a client last asked, `tasks` individual tasks, and `wait_reasons`
why a job is waiting. `timeline` collects the attempt timings on which performance advice is based.
"""
