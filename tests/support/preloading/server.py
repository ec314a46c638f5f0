"""A process that imports jobrunner once, and forks a copy of itself for each request of `client.py`.

It runs as a script and imports nothing from `tests`, because jobs would see such modules as already imported.
"""

import atexit
import contextlib
import fcntl
import gc
import io
import os
import pickle
import pkgutil
import runpy
import signal
import socket
import sys
import tempfile
import threading
import time
from importlib import import_module
from typing import NamedTuple

from jobrunner.support.system.portability import process_control, process_info
from jobrunner.worker.process import forkserver

_REQUEST_BYTES_MAX = 1 << 20
_DESCRIPTORS_MAX = 64
_MODULES = (
    "cli.app",
    "client.launch.from_python",
    "dataset.api.dataset",
    "protocol.rpc.http",
    "support.settings.validator",
    "testing.local",
)
_PACKAGES = ("cli.commands", "dataset.expressions", "dataset.operators.records", "dataset.operators.tables")


class Request(NamedTuple):
    """What a new interpreter would get from its parent."""

    argv: list[str]  # PYTHON [-P] (-m MODULE | -c CODE) [ARGUMENT...]
    environment: dict[str, str]
    directory: str
    descriptors: list[int]  # The numbers that the attached descriptors get.
    new_session: bool = False
    new_group: bool = False
    waits_for_line: bool = False  # Like the shell from which `cluster up` starts a daemon.


def _preload(libraries: list[str]) -> None:
    gc.disable()
    forkserver._limit_threads()
    forkserver._import_numpy()
    thresholds = gc.get_threshold()
    forkserver._import_modules()
    gc.set_threshold(*thresholds)

    embedded = import_module("jobrunner.cluster.embedded")
    embedded._import_for_rpc()
    embedded._import_for_daemons()
    for name in _MODULES:
        import_module(f"jobrunner.{name}")
    for name in _PACKAGES:
        package = import_module(f"jobrunner.{name}")
        for module in pkgutil.iter_modules(package.__path__):
            import_module(f"{package.__name__}.{module.name}")
    # A job whose functions are in a test module imports it.
    import_module("pytest")
    for name in libraries:
        # The tests that need it are skipped.
        with contextlib.suppress(ImportError):
            import_module(name)

    assert "fsspec" not in sys.modules, "it reads its configuration from the environment on import"
    assert process_control.can_fork()
    gc.freeze()
    gc.enable()


def _serve(connection: socket.socket) -> tuple[Request, list[int]]:
    """Fork until the client exits. Only a fork returns, with its request and the attached descriptors."""
    while True:
        message, attached, _, _ = socket.recv_fds(connection, _REQUEST_BYTES_MAX, _DESCRIPTORS_MAX)
        if not message:
            os._exit(0)
        intermediate = os.fork()
        if intermediate == 0:
            request = Request(*pickle.loads(message))
            _become_orphan()
            if request.new_session:
                os.setsid()
            elif request.new_group:
                os.setpgid(0, 0)
            connection.send(str(os.getpid()).encode())
            return request, attached
        for descriptor in attached:
            os.close(descriptor)
        os.waitpid(intermediate, 0)


def _become_orphan() -> None:
    """Continue in a fork whose parent has exited, so that the client adopts it."""
    parent = os.getpid()
    if os.fork():
        os._exit(0)
    while os.getppid() == parent:
        time.sleep(0.001)


def _renumber(attached: list[int], numbers: list[int]) -> None:
    # An attached descriptor may have a number that another one is to get.
    first_unused = max(*attached, *numbers) + 1
    copies = [fcntl.fcntl(descriptor, fcntl.F_DUPFD, first_unused) for descriptor in attached]
    for descriptor in attached:
        os.close(descriptor)
    for copy, number in zip(copies, numbers, strict=True):
        os.dup2(copy, number)
        os.close(copy)


def _inherit(request: Request) -> None:
    """Replace the state that this process had from its own start."""
    os.chdir(request.directory)
    os.environ.clear()
    os.environ.update(request.environment)
    process_info.initial_environment = request.environment.copy
    tempfile.tempdir = None
    time.tzset()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    sys.orig_argv = request.argv
    forkserver.open_stdio()
    sys.__stdin__, sys.__stdout__, sys.__stderr__ = sys.stdin, sys.stdout, sys.stderr


def _wait_for_line() -> None:
    if not os.read(0, 1):
        os._exit(1)
    with io.FileIO(os.devnull) as null:
        os.dup2(null.fileno(), 0)


def _run(argv: list[str]) -> None:
    arguments = argv[1:]
    if arguments[0] == "-P":
        del arguments[0]
    else:
        sys.path.insert(0, os.getcwd())
    option, program, *rest = arguments
    sys.argv = [option, *rest]
    if option == "-m":
        runpy.run_module(program, run_name="__main__", alter_sys=True)
    else:
        exec(program, {"__name__": "__main__"})


def _exit(status: int) -> None:
    """Exit as Python does, except for freeing all modules, which would copy most pages of this fork."""
    threading._shutdown()
    atexit._run_exitfuncs()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status)


def main() -> None:
    # After Ctrl-C, fixtures still need commands to stop their clusters.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    _preload(sys.argv[2:])
    with socket.socket(fileno=int(sys.argv[1])) as connection:
        connection.send(b"ready")
        request, attached = _serve(connection)
    _renumber(attached, request.descriptors)
    if request.waits_for_line:
        _wait_for_line()
    _inherit(request)
    try:
        _run(request.argv)
    except SystemExit as exit_request:
        if isinstance(exit_request.code, int):
            _exit(exit_request.code)
        raise


if __name__ == "__main__":
    main()
