"""Simulated processes that run a commit one file operation at a time, in an order that the test chooses.

Each actor is a thread that blocks before every operation until `step` is called. A suspended process is an actor that
is not stepped, and a killed one is an actor whose next operation raises Killed.
"""

import os
import threading
from collections.abc import Callable

from jobrunner.commit.directory.disk import PosixDisk, WritableFile

_HANG_S = 60


class Killed(BaseException):
    """A simulated SIGKILL, which the code under test does not catch."""


class Actor:
    """A simulated process. `next_call` is its pending operation; `result` and `error` are set when it exits."""

    def __init__(self, name: str, body: Callable[["SteppedDisk"], object]) -> None:
        self.name = name
        self.next_call = ""
        self.is_done = False
        self.is_killed = False
        self.result: object = None
        self.error: BaseException | None = None
        self._go = threading.Semaphore(0)
        self._waits = threading.Semaphore(0)
        self._body = body
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()
        self._await()

    def step(self) -> None:
        """Run one operation."""
        if not self.is_done:
            self._go.release()
            self._await()

    def finish(self) -> "Actor":
        while not self.is_done:
            self.step()
        return self

    def kill(self) -> None:
        self.is_killed = True
        self.finish()

    def pass_gate(self, call: str) -> None:
        """Block until stepped. Called on the actor's thread before each operation."""
        self.next_call = call
        self._waits.release()
        assert self._go.acquire(timeout=_HANG_S)
        if self.is_killed:
            raise Killed

    def _run(self) -> None:
        try:
            self.result = self._body(SteppedDisk(self.pass_gate))
        except BaseException as error:
            self.error = error
        self.is_done = True
        self._waits.release()

    def _await(self) -> None:
        assert self._waits.acquire(timeout=_HANG_S), f"{self.name} hangs"


class SteppedDisk(PosixDisk):
    """The real disk with a gate before each operation. Syncs are skipped, since power never fails here."""

    def __init__(self, gate: Callable[[str], None]) -> None:
        self.gate = gate

    def mkdir(self, path: str) -> None:
        self.gate(f"mkdir {path}")
        super().mkdir(path)

    def rename(self, source: str, target: str) -> None:
        self.gate(f"rename {source} {target}")
        super().rename(source, target)

    def write_new(self, path: str, data: bytes) -> None:
        self.gate(f"write_new {path}")
        with open(path, "xb") as file:
            file.write(data)

    def open_new(self, path: str) -> WritableFile:
        self.gate(f"open_new {path}")
        return super().open_new(path)

    def read(self, path: str) -> bytes:
        self.gate(f"read {path}")
        return super().read(path)

    def list_up_to_two(self, path: str) -> list[str]:
        self.gate(f"list {path}")
        return super().list_up_to_two(path)

    def list(self, path: str) -> list[str]:
        self.gate(f"list {path}")
        return super().list(path)

    def stat(self, path: str) -> os.stat_result | None:
        self.gate(f"stat {path}")
        return super().stat(path)

    def sync_directory(self, path: str) -> None:
        self.gate(f"sync_directory {path}")

    def rmdir(self, path: str) -> None:
        self.gate(f"rmdir {path}")
        super().rmdir(path)

    def remove_tree(self, path: str) -> None:
        """Remove one entry per operation, deepest first like rmtree, until nothing is left."""
        for _ in range(1000):
            self.gate(f"remove_tree {path}")
            if not os.path.lexists(path):
                return
            deepest = path
            while os.path.isdir(deepest) and (names := os.listdir(deepest)):
                deepest = os.path.join(deepest, min(names))
            if os.path.isdir(deepest):
                os.rmdir(deepest)
            else:
                os.unlink(deepest)
        raise AssertionError(f"could not empty {path}")
