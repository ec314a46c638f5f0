"""Read-only queries on the replicated state, for `status`, REST and workers.

`jobs`, `tasks` and `worker_status` describe each of these, `history` their events, and `wait_reasons` why a job waits.
`winners` serves the commit, and `changes` the clients that poll. `pages` divides large responses.
`timeline` collects the attempt timings on which performance advice is based.
"""
