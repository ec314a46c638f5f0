"""The worker: runs attempts in child processes, and stores and serves map output and logs.

    masters ──Instruct──► agent ──ExecuteAttempt──► slot: a map, a reduce or a commit task
       ▲                    │  ▲                      │   writes block files and staged output
       └─Report, heartbeat──┘  └───AttemptFinished────┘
                            │
                            └─► base fork server ─fork─► a job's fork server (preloads its modules) ─fork─► slots

    core/                the pure state machine that decides what runs
    daemon/              the agent, which performs the core's actions, and its session, cache and HTTP server
    process/             fork servers, slots, and the pool that supervises them
    directory            the on-disk layout, the agent's configuration, and background cleanup
    logs/                attempt logs, the files for `jobrunner replay`, and shared storage for logs
    resources            CPUs, memory limits and GPUs

Slots execute user code through `jobrunner.engine.runtime`. To start a worker, call `start_fork_server()` before the
process has threads or an event loop, then pass its result to `run_worker_process`.

The agent never runs or unpickles user code, and a slot never contacts a master.

May use: `engine` and the packages below it, but never `master`.
Start reading at `core/attempts.py`.
"""
