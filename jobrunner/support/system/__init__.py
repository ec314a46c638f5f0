"""The operating system and the interpreter. No module here knows about jobs.

portability     every Linux-specific operation, with a portable fallback
files           atomic replacement of files, and directory helpers
disk_limit      makes directories look like a smaller disk
ownership       checks that no other user can change a file that we trust
directory_watch detects that a daemon's directory was deleted or replaced
signals         signal handlers for the duration of a `with` block
streams         flushing and redirecting standard output
clock           a replaceable clock
time_limit      stops work in this thread that takes too long
forker          forks children for a process that has started threads
event_loop, gc_pause, gc_freezing, hash_seed, imports: the setup of a process
"""
