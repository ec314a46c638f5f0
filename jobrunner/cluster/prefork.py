"""An early start for the fork server of an embedded cluster.

The fork server is the process from which a worker forks its task processes, and its imports take longest. They depend
on neither the job nor the settings, so they can run while the command line is parsed or a dataset is planned.
"""

import contextlib
import os
import signal
import tempfile
from collections.abc import Iterator, Sequence
from contextvars import ContextVar

import msgspec

from jobrunner.engine.shipping.distributions import Installation, read_installation
from jobrunner.engine.shipping.loading.importing import refuse_during_import
from jobrunner.support.errors import SpecError
from jobrunner.support.system.imports import fast_imports
from jobrunner.support.system.portability import process_control, process_info
from jobrunner.worker.process.forkserver import ForkServerHandle, start_fork_server


class InheritedState(msgspec.Struct, frozen=True, kw_only=True):
    """The process state that a cluster inherits at startup. If it changes, the cluster cannot be reused."""

    environment: dict[str, str]
    directory: tuple[str, int] | None  # The working directory, with its inode in case it is recreated.
    temporary_directory: str
    packages: Installation
    attributes: list[str]  # The user, umask, priority, resource limits and CPUs.

    @classmethod
    def read(cls) -> "InheritedState":
        directory = None
        # The working directory has been deleted.
        with contextlib.suppress(OSError):
            directory = os.getcwd(), os.stat(".").st_ino
        return cls(
            environment=dict(os.environ),
            directory=directory,
            temporary_directory=tempfile.gettempdir(),
            packages=read_installation(),
            attributes=process_info.inherited_attributes(),
        )


class _PreforkedServer(msgspec.Struct, frozen=True):
    fork_server: ForkServerHandle
    shares_hash_seed: bool
    inherited_state: InheritedState | None


_preforked: ContextVar[_PreforkedServer | None] = ContextVar("waiting_fork_server", default=None)


@contextlib.contextmanager
def early_fork_server(
    *, shares_hash_seed: bool, preload: Sequence[str] = (), inherited_state: InheritedState | None = None
) -> Iterator[None]:
    """Start the fork server for a run that is expected in the block. It is killed at the end if no run has taken it."""
    if _preforked.get() is None:
        # A run that needs a fork server raises this again.
        with contextlib.suppress(SpecError):
            _preforked.set(_PreforkedServer(_start(shares_hash_seed, preload), shares_hash_seed, inherited_state))
    try:
        yield
    finally:
        _discard()


def next_inherited_state() -> InheritedState:
    """Return the state that the pre-forked server inherited, or the current state if there is no such server."""
    preforked = _preforked.get()
    if preforked is None or preforked.inherited_state is None:
        return InheritedState.read()
    return preforked.inherited_state


def take_fork_server(*, shares_hash_seed: bool) -> ForkServerHandle:
    """Return the fork server that `early_fork_server` has started with the same option, or a new one. Raises SpecError.

    With `shares_hash_seed`, tasks are forks of this process if that is safe, and so inherit its modules too.
    """
    preforked = _preforked.get()
    if preforked is not None and preforked.shares_hash_seed == shares_hash_seed:
        _preforked.set(None)
        return preforked.fork_server
    _discard()
    return _start(shares_hash_seed)


def _start(shares_hash_seed: bool, preload: Sequence[str] = ()) -> ForkServerHandle:
    # A module that a worker is importing must not start a cluster.
    refuse_during_import()
    if shares_hash_seed and process_control.can_fork():
        with fast_imports():
            import_shared_modules()
    return start_fork_server(one_job=True, may_fork=shares_hash_seed, preload=preload)


def _discard() -> None:
    preforked = _preforked.get()
    if preforked is None:
        return
    _preforked.set(None)
    preforked.fork_server.close()
    with contextlib.suppress(ProcessLookupError, ChildProcessError):
        os.kill(preforked.fork_server.pid, signal.SIGKILL)
        os.waitpid(preforked.fork_server.pid, 0)


def import_shared_modules() -> None:
    """Import the modules shared by the fork server and the other processes. None imports numpy or Arrow."""
    import jobrunner.commit.registry
    import jobrunner.engine.functions.pickling
    import jobrunner.engine.shipping.bundle
    import jobrunner.protocol.secret_masking
    import jobrunner.worker.core.attempts

    # Triggers the lazy import, which nearly every job needs.
    assert jobrunner.Job is not None
