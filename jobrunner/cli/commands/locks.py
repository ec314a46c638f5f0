"""The `lock`, `locks` and `locks release` commands."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from types import FrameType
from typing import TYPE_CHECKING, Annotated

import typer

from jobrunner.cli.discovery import ClusterOptions, open_client
from jobrunner.cli.options import JsonOpt, takes_cluster
from jobrunner.cli.output.formatting import locks_text, to_json
from jobrunner.client.remote.lease import LeaseState
from jobrunner.support.errors import LockLost, SpecError
from jobrunner.support.system.portability.process_control import group_death_hook, kill_group, reap_child
from jobrunner.support.system.signals import signal_handler

if TYPE_CHECKING:
    from jobrunner.client.remote.locks import Lock

TOKEN_VARIABLE = "JOBRUNNER_LOCK_TOKEN"
_POLL_S = 0.02
_FORWARDED_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)

NameArg = Annotated[
    str, typer.Argument(metavar="NAME", help="Lock name, such as warehouse/orders.", show_default=False)
]


@takes_cluster
def lock(
    where: ClusterOptions,
    name: NameArg,
    command: Annotated[
        list[str], typer.Argument(metavar="COMMAND...", help="The program to run, after `--`.", show_default=False)
    ],
    ttl: Annotated[
        float | None,
        typer.Option(
            "--ttl", metavar="S", help="Kill COMMAND if the masters are unreachable for S seconds.  [default: 10]"
        ),
    ] = None,
    timeout: Annotated[
        float | None,
        typer.Option("--timeout", metavar="S", help="Wait at most S seconds for the lock.  [default: no limit]"),
    ] = None,
    shared: Annotated[bool, typer.Option("--shared", help="Share the lock with other --shared holders.")] = False,
    delay: Annotated[
        float | None,
        typer.Option("--delay", metavar="S", help="Lock delay in seconds if this command dies.  [default: 1]"),
    ] = None,
) -> None:
    """Run a program while holding a lock.

    No other holder of the lock runs at the same time on any machine. If the masters can no longer confirm the lock,
    COMMAND and its child processes are killed. Any processes left running when COMMAND exits are also killed.

    JOBRUNNER_LOCK_TOKEN is set to the lock's fencing token, which is greater than that of any earlier holder. The
    system that stores the result should reject lower tokens.

    Exit status: that of COMMAND (128 + N if killed by signal N); 2 if the wait timed out; 3 if the lock was lost.

    \b
    Example:
      jobrunner lock warehouse/orders --timeout 60 -- ./load_orders.sh
    """
    with open_client(where) as client:
        held_lock = client.lock(name, ttl=ttl, timeout=timeout, shared=shared, delay=delay)
        held_lock.acquire()
        try:
            status = run_while_locked(held_lock, command)
        finally:
            was_held_throughout = held_lock.release()
        if status is None:
            raise LockLost(f"lock {name} was lost, and the command killed", name=name)

        # The command may have finished without the lock.
        if not was_held_throughout and status == 0:
            raise LockLost(f"lock {name} could not be confirmed up to the end of the command", name=name)
    raise typer.Exit(status)


def run_while_locked(held_lock: "Lock", command: Sequence[str]) -> int | None:
    """Run `command` and return its exit status, or None if it was killed on losing the lock. Raises SpecError."""
    with group_death_hook() as die_with_parent:
        try:
            process = subprocess.Popen(
                command,
                env={**os.environ, TOKEN_VARIABLE: str(held_lock.token)},
                process_group=0,
                preexec_fn=die_with_parent,  # noqa: PLW1509 - it takes no lock and imports nothing.
            )
        except OSError as error:
            raise SpecError(f"{command[0]}: cannot be run: {error.strerror or error}") from error
        return _supervise(process, held_lock)


def _supervise(process: subprocess.Popen[bytes], held_lock: "Lock") -> int | None:
    """Forward signals to the command until it exits or the lock is in doubt, and then kill its process group."""

    def forward(number: int, frame: FrameType | None) -> None:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, number)

    with signal_handler(forward, *_FORWARDED_SIGNALS), _in_foreground(process.pid):
        try:
            while held_lock.state is LeaseState.HELD:
                if exited := reap_child(process.pid):
                    _, status = exited
                    process.returncode = status
                    if status >= 0:
                        return status
                    # Shells report signal N as 128 + N.
                    return 128 - status
                time.sleep(_POLL_S)
            return None
        finally:
            if process.returncode is None:
                kill_group(process.pid)
                process.wait()


@contextmanager
def _in_foreground(group: int) -> Iterator[None]:
    """Put the command in the terminal's foreground so that it receives input and Ctrl-C."""
    owns_terminal = False
    # Standard input is not this process's terminal.
    with suppress(OSError):
        owns_terminal = os.tcgetpgrp(0) == os.getpgrp()
    if not owns_terminal:
        yield
        return
    with signal_handler(signal.SIG_IGN, signal.SIGTTOU):
        try:
            os.tcsetpgrp(0, group)
            with suppress(ProcessLookupError, PermissionError):
                # The kernel has stopped the command if it already tried to read.
                os.killpg(group, signal.SIGCONT)
            yield
        finally:
            os.tcsetpgrp(0, os.getpgrp())


locks = typer.Typer(
    help="List locks, or forcibly release one.\n\n\b\nExample:\n  jobrunner locks", rich_markup_mode=None
)


@locks.callback(invoke_without_command=True)
@takes_cluster
def show(where: ClusterOptions, ctx: typer.Context, as_json: JsonOpt = False) -> None:
    """List locks with their holders, ages and number of waiters."""
    if ctx.invoked_subcommand is not None:
        if where != ClusterOptions():
            raise SpecError(f"put the cluster's options after `{ctx.invoked_subcommand}`, not before it")
        return
    with open_client(where) as client:
        listed = client.locks()
    print(to_json(listed) if as_json else locks_text(listed))


@locks.command("release")
@takes_cluster
def release(
    where: ClusterOptions,
    name: NameArg,
    reason: Annotated[str, typer.Option("--reason", metavar="TEXT", help="Reason, shown by `jobrunner locks`.")],
) -> None:
    """Forcibly release a lock.

    The holder may still be running; it finds out at its next keepalive. Others can acquire the lock once the lock delay
    has passed.

    \b
    Example:
      jobrunner locks release warehouse/orders --reason "the load hangs"
    """
    with open_client(where) as client:
        for holder in client.release_lock(name, reason=reason):
            print(f"released {name} (token {holder.token}) from {holder.owner}", file=sys.stderr)
