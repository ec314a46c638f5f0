"""Linux-specific operations, each with a portable fallback. No other module may use Linux-only interfaces.

The fallback needs only POSIX and psutil. It is used on other systems, and on Linux with JOBRUNNER_PORTABLE=1.

                                Linux               fallback
    new Python process          fork                a fresh interpreter
    exit on parent death        prctl               a watchdog process that reads a pipe from the parent
    processes and their memory  /proc               psutil
    container limits            cgroups             none
    the user of a TCP peer      sock_diag           unknown
    bytes that a socket moved   TCP_INFO            unknown

Apple's system libraries can crash in a child that was forked after their first use. The fallback therefore forks only
processes that `start_process` started and that have run no user code, like multiprocessing's "forkserver" method.
"""
