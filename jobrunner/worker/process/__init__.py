"""The worker's child processes and their supervision.

pool, child_io       the agent's side: supervision, sockets and pipes
forkserver, slot     the child processes
pandas_server        importing pandas once for later jobs
commit_task          commit tasks and path access checks, which run in slots
processes            low-level fork, kill and reap helpers
"""
