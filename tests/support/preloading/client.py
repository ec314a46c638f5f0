"""Starts jobrunner's daemons and commands as forks of a preloaded process, instead of as new interpreters.

A new interpreter spends about half a CPU second on imports. Inside `forked_starts`, these processes skip them:

- `python -m jobrunner ...` and `FORKED_PYTHON`, when a test starts them with `subprocess`;
- the daemons of a `LocalCluster`;
- the supervisor and the fork server of the cluster that `Job.run` starts.

Each is a real child of pytest with its own pid, streams, environment and directory, so a test can kill it and wait for
it as usual. A start that a fork cannot imitate, such as one with another PYTHONPATH, gets a new interpreter. So does
every start in a test marked `fresh_interpreters`, which is for tests of imports, hash seeds and command lines in `ps`.
"""

import contextlib
import inspect
import os
import pickle
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping, Sequence
from functools import cache, partial, partialmethod
from unittest import mock

from jobrunner.cluster.local import _WAIT_THEN_EXEC_SCRIPT
from jobrunner.support.system.hash_seed import HASH_SEED, SEED_VARIABLE
from jobrunner.support.system.portability import process_control, process_info, selection
from tests.support.preloading import server
from tests.support.preloading.forked_python import FORKED_PYTHON

_DAEMON_SHELL = ["/bin/sh", "-c", _WAIT_THEN_EXEC_SCRIPT, "sh"]
_PROGRAMS = ([sys.executable, "-m", "jobrunner"], [sys.executable, "-P", "-m", "jobrunner"], FORKED_PYTHON)
# Python or a preloaded module reads the variables with these prefixes at its start.
_READ_AT_START = ("PYTHON", "LANG", "LC_", "LD_", "SSL_", "NPY_", "ARROW_", "JOBRUNNER_PORTABLE")
_UNSUPPORTED_OPTIONS = ("executable", "preexec_fn", "pass_fds", "shell", "uid", "gid", "gids")

_execute_child = subprocess.Popen._execute_child
_posix_spawn = os.posix_spawn


def _with_hash_seed(environment: Mapping[str, str]) -> dict[str, str]:
    return {SEED_VARIABLE: HASH_SEED} | {name: os.fspath(value) for name, value in environment.items()}


def _start_variables(environment: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if name.startswith(_READ_AT_START)}


class _Preloader:
    """The connection to one `server.py`, which starts with the first request and exits with this process."""

    def __init__(self, libraries: tuple[str, ...]) -> None:
        self._libraries = libraries
        self._owner = os.getpid()
        self._environment = {**os.environ, SEED_VARIABLE: HASH_SEED}
        self._attributes = process_info.inherited_attributes()
        self._lock = threading.Lock()
        self._connection: socket.socket | None = None

    def can_imitate(self, environment: Mapping[str, str]) -> bool:
        return (
            os.getpid() == self._owner
            and _start_variables(environment) == _start_variables(self._environment)
            and process_info.inherited_attributes() == self._attributes
        )

    def fork(self, request: server.Request, attached: list[int]) -> int:
        """Return the pid of a new child of this process."""
        with self._lock:
            if self._connection is None:
                self._connection = self._start_server()
            with _adopting_orphans():
                socket.send_fds(self._connection, [pickle.dumps(tuple(request))], attached)
                return int(self._connection.recv(32))

    def _start_server(self) -> socket.socket:
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            command = [sys.executable, "-P", server.__file__, str(theirs.fileno()), *self._libraries]
            self._process = subprocess.Popen(command, env=self._environment, pass_fds=[theirs.fileno()], cwd="/")
        assert ours.recv(32) == b"ready", "the preloaded process has failed: see stderr"
        return ours


@cache
def _preloader(libraries: tuple[str, ...]) -> _Preloader:
    return _Preloader(libraries)


@contextlib.contextmanager
def _adopting_orphans() -> Iterator[None]:
    process_control.adopt_orphans()
    try:
        yield
    finally:
        selection.libc().prctl(process_control._PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


def _popen_request(options: dict) -> server.Request | None:
    """Translate the arguments of `Popen._execute_child`. Return None if the process cannot be a fork."""
    if not isinstance(options["args"], list | tuple) or any(options[name] for name in _UNSUPPORTED_OPTIONS):
        return None
    if options["umask"] != -1 or options["process_group"] not in (-1, 0):
        return None
    argv = [os.fsdecode(word) for word in options["args"]]
    is_daemon = argv[: len(_DAEMON_SHELL)] == _DAEMON_SHELL
    if is_daemon:
        del argv[: len(_DAEMON_SHELL)]
    if not any(argv[: len(program)] == program for program in _PROGRAMS):
        return None
    environment = _with_hash_seed(os.environ if options["env"] is None else options["env"])
    return server.Request(
        argv=argv,
        environment=environment,
        directory=os.path.abspath(options["cwd"] or "."),
        descriptors=[0, 1, 2],
        new_session=options["start_new_session"],
        new_group=options["process_group"] == 0,
        waits_for_line=is_daemon,
    )


def _fork_or_execute(process: subprocess.Popen, preloader: _Preloader, *arguments: object) -> None:
    options = inspect.signature(_execute_child).bind(process, *arguments).arguments
    request = _popen_request(options)
    if request is None or not preloader.can_imitate(request.environment):
        _execute_child(process, *arguments)
        return
    redirections = [options[name] for name in ("p2cread", "c2pwrite", "errwrite")]
    streams = [number if redirection == -1 else redirection for number, redirection in enumerate(redirections)]
    process.pid = preloader.fork(request, streams)
    process._child_created = True
    pipes = [options[name] for name in ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")]
    process._close_pipe_fds(*pipes)


def _fork_or_spawn(
    preloader: _Preloader, path: str, argv: Sequence[str], environment: Mapping[str, str], **options: object
) -> int:
    is_start_process = list(argv[:3]) == [sys.executable, "-P", "-c"] and process_control.__name__ in argv[3]
    if not is_start_process or not preloader.can_imitate(environment):
        return _posix_spawn(path, argv, environment, **options)
    inherited = []
    for descriptor in range(process_info.descriptor_upper_bound()):
        # The number is unused.
        with contextlib.suppress(OSError):
            if os.get_inheritable(descriptor):
                inherited.append(descriptor)
    request = server.Request(
        argv=list(argv), environment=dict(environment), directory=os.getcwd(), descriptors=inherited
    )
    return preloader.fork(request, inherited)


@contextlib.contextmanager
def forked_starts(libraries: tuple[str, ...]) -> Iterator[None]:
    """Fork the daemons and commands that the block starts, with `libraries` preloaded too. This needs Linux."""
    if not selection.LINUX:
        yield
        return
    # It records this process's environment before a test changes it.
    preloader = _preloader(libraries)
    with (
        mock.patch.object(subprocess.Popen, "_execute_child", partialmethod(_fork_or_execute, preloader)),
        mock.patch.object(os, "posix_spawn", partial(_fork_or_spawn, preloader)),
    ):
        yield
