"""The command-line interface: `jobrunner COMMAND`.

    app.py       command table; maps errors to messages and exit statuses
    run.py       run, submit, wait                  clusters.py  cluster, master, worker
    jobs.py      jobs, status, kill, priority, history
    outputs.py   verify, recover, gc                web.py       ui, token
    doctor.py, kv.py, locks.py, logs.py, masters.py, replay.py, report.py, workers.py: the commands of the same name
    compat.py    streaming, mrjob
    options.py   shared options                     connect.py   locates the cluster and its token
    target.py    imports the user's Job             stdio.py     guards the standard streams and the terminal
    display.py   job progress and results           present.py   formats JSON objects and tables

Results (a job id, a JSON object, a table) go to stdout; everything else goes to stderr. Commands import large modules
lazily to keep `jobrunner --help` fast.

Job validation and planning belong in `api`, and cluster startup in `cluster`.
"""

import os
import sys

from jobrunner.hash_seed import restart_with_hash_seed

# These import a job, whose globals must agree with what its tasks compute, or fork the processes that run tasks.
_NEED_HASH_SEED = frozenset({"run", "submit", "replay", "streaming", "mrjob", "worker"})
_PROGRAMS = ("jobrunner", os.path.join("jobrunner", "__main__.py"))  # Another program cannot safely start again.


def main() -> None:
    """Run the CLI and exit. This is the entry point of the `jobrunner` script."""
    if _NEED_HASH_SEED.intersection(sys.argv[1:2]) and sys.argv[0].endswith(_PROGRAMS):
        restart_with_hash_seed()
    from jobrunner.cli.stdio import escape_unprintable, guard_streams, open_closed
    from jobrunner.gc_pause import gc_paused

    open_closed()
    escape_unprintable()
    guard_streams()
    with gc_paused():
        from jobrunner.cli.app import run_app

    run_app()
