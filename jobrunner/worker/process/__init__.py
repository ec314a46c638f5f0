"""The worker's child processes and their supervision.

pool, child_io       the agent's side: supervision, sockets and pipes
forkserver, slot     the child processes
libraries            importing the libraries of a program once for its later jobs
commit_task          commit tasks and path access checks, which run in slots
processes            low-level fork, kill and reap helpers
"""
