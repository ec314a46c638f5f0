"""The command-line interface: `jobrunner COMMAND`.

    app.py       command table; maps errors to messages and exit statuses
    commands/    the commands                       output/      what they print
    options.py   shared options                     discovery.py locates the cluster and its token
    target.py    imports the user's Job             help.py      the sections of --help

Results (a job id, a JSON object, a table) go to stdout; everything else goes to stderr. Commands import large modules
lazily to keep `jobrunner --help` fast.

May use: every other package. Commands parse and print; the decisions belong in `client`, `cluster` and `commit`.
Start reading at `commands/run.py`.
"""

import os
import signal
import sys

from jobrunner.support.system.hash_seed import has_hash_seed, restart_with_hash_seed

# These commands need the same PYTHONHASHSEED as tasks: they fork tasks, or import a job whose globals may use `hash()`.
_NEED_HASH_SEED = frozenset({"run", "submit", "replay", "streaming", "mrjob", "worker"})

# Only these are safe to re-execute.
_ENTRY_POINTS = ("jobrunner", os.path.join("jobrunner", "__main__.py"))

_NON_EMBEDDED_FLAGS = ("--cluster", "--dir", "--inline", "--ray", "--help", "-h")


def main() -> None:
    """Run the CLI and exit. This is the entry point of the `jobrunner` script."""
    is_program = sys.argv[0].endswith(_ENTRY_POINTS)
    # The kernel drops the signals that process 1 of a container does not handle, but keeps blocked ones over a restart.
    is_init = os.getpid() == 1
    if is_init:
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    if is_program and _NEED_HASH_SEED.intersection(sys.argv[1:2]):
        restart_with_hash_seed()
    if is_init:
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])

    from contextlib import ExitStack

    from jobrunner.cli.output.stdio import escape_unprintable, guard_streams
    from jobrunner.support.system.gc_pause import gc_paused
    from jobrunner.support.system.streams import reopen_closed_streams

    reopen_closed_streams()
    escape_unprintable()
    guard_streams()
    with ExitStack() as stack:
        if is_program and _looks_like_embedded_run(sys.argv[1:]):
            with gc_paused():
                from jobrunner.cluster.prefork import early_fork_server

            stack.enter_context(early_fork_server(shares_hash_seed=has_hash_seed()))
        with gc_paused():
            from jobrunner.cli.app import run_app

        run_app()


def _looks_like_embedded_run(arguments: list[str]) -> bool:
    """Guess from the raw arguments whether the command starts its own cluster. A wrong guess costs only time."""
    if arguments[:1] != ["run"] or os.environ.get("JOBRUNNER_CLUSTER"):
        return False
    return not any(argument.startswith(_NON_EMBEDDED_FLAGS) for argument in arguments)
