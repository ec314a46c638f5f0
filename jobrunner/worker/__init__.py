"""A worker: runs attempts in child processes, and stores map output and logs for others to read.

    masters ──Instruct──► agent ──ExecuteAttempt──► slot: a map, a reduce or a commit task
       ▲                    │  ▲                      │   writes block files and staged output
       └─Report, heartbeat──┘  └──────Finished────────┘
                            │
                            └─► base fork server ─fork─► a job's fork server (has its modules) ─fork─► slots

- `attempts` decides what runs, without any I/O. `prefetch` has the states of a slot.
- `agent` is the process that does what `attempts` decides. `master_session` is its session with the masters, `pool` its
  child processes, `artifact_cache` what it fetches for attempts, `ipc` the messages between all these processes.
  `janitor` deletes the files of ended jobs.
- `forkserver` and `slot` are the child processes. `map_task`, `reduce_task` and `commit_task` run attempts.
- `context` is what user code sees: `task()`, `counter()`, `param()`.
- `job_code` loads a job with `importing` and `restore`. `process_reuse` and `random_numbers` isolate its tasks.
- `doctor` runs the checks of `jobrunner doctor`, and `inspection` is its child process for those that may block.
- `replay` runs attempts in the caller's process: a failed one for debugging, or all of them for `run_inline`.

To start a worker, call `start_fork_server()` before the process has a thread or an event loop, then
`run_worker_process(config, fork_server)`.

This package must not know how the masters decide, or what is in a block file. The agent never runs or unpickles user
code. A slot never talks to a master.
"""
