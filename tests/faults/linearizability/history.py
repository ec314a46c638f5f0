"""Recording and loading of client operation histories.

Each call writes one JSON line when it starts and one when it returns; a call without a response stays open forever.
Each line is appended with a single write, so a process can be killed at any time. Timestamps use CLOCK_MONOTONIC, which
all processes on a machine share.
"""

import itertools
import json
import os
import time
from collections.abc import Callable, Hashable
from pathlib import Path
from typing import Any, TypeVar

from tests.faults.linearizability.checker import OPEN, Operation

T = TypeVar("T")

KEYS, LOCKS, WINNERS, JOBS = "key", "lock", "winner", "job"  # Operation families, one model each.
LINES = "line"  # Observations of a lock's wait queue.


class Recorder:
    """A thread-safe history recorder for one process."""

    def __init__(self, path: Path, process: str) -> None:
        self._fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        self._process = process
        self._numbers = itertools.count()

    def call(
        self, family: str, key: str, kind: str, given: Any, work: Callable[[], T], *, no_effect: tuple[type, ...] = ()
    ) -> T:
        """Run and record `work`. An exception leaves the outcome unknown, unless it guarantees that nothing changed."""
        number = next(self._numbers)
        self._write(id=number, family=family, key=key, kind=kind, input=given, call=time.monotonic())
        try:
            output = work()
        except no_effect:
            self._write(id=number, dropped=True)
            raise
        self._write(id=number, output=output, returned=time.monotonic())
        return output

    def seen(self, family: str, key: str, kind: str, output: Any, started: float) -> None:
        """Record an observation from the response to a call that began at `started`."""
        # One line, so that a kill cannot leave an observation without its output.
        self._write(
            id=next(self._numbers), family=family, key=key, kind=kind, input=None, call=started, output=output,
            returned=time.monotonic(),
        )  # fmt: skip

    def holds(self, key: str, token: int, since: float) -> None:
        """Record that this process was confirmed as the lock's holder at some time after `since`."""
        self._write(held=token, key=key, since=since)

    def _write(self, **fields: Any) -> None:
        os.write(self._fd, json.dumps({"process": self._process, **fields}).encode() + b"\n")


class History:
    """All operations recorded in a directory, by family."""

    def __init__(self, directory: Path) -> None:
        self.operations: dict[str, list[Operation]] = {family: [] for family in (KEYS, LOCKS, WINNERS, JOBS, LINES)}
        self.held: dict[tuple[str, int], list[float]] = {}  # Confirmation times by lock and token.
        for path in sorted(directory.glob("*.jsonl")):
            self._read(path)
        self._end_holds()

    def _read(self, path: Path) -> None:
        calls: dict[int, dict[str, Any]] = {}
        for text in path.read_bytes().split(b"\n")[:-1]:
            line = json.loads(text)
            if "held" in line:
                self.held.setdefault((line["key"], line["held"]), []).append(line["since"])
            elif "call" in line:
                calls[line["id"]] = line
            elif "dropped" in line:
                del calls[line["id"]]
            else:
                calls[line["id"]].update(line)
        for line in calls.values():
            self._add(line)

    def _add(self, line: dict[str, Any]) -> None:
        operation = Operation(
            line["process"], line["key"], line["kind"], _value(line["input"]), _value(line.get("output")),
            line["call"], line.get("returned", OPEN),
        )  # fmt: skip
        reads_only = operation.kind in ("get", "status")
        if operation.is_open and (reads_only or operation.kind == "acquire"):
            # It had no effect, or acquired a token that was never observed and has expired.
            return
        self.operations[line["family"]].append(operation)

    def _end_holds(self) -> None:
        """Add an expiry, at any time after the last confirmation, for each grant that was not definitely released."""
        locks = self.operations[LOCKS]
        released = {each.input for each in locks if each.kind == "release" and each.output is True}
        ends = []
        for grant in [each for each in locks if each.kind == "acquire" and each.output not in released]:
            assert isinstance(grant.output, int)
            known = max([grant.call, *self.held.get((grant.key, grant.output), [])])
            ends.append(Operation(grant.process, grant.key, "expire", grant.output, None, known, OPEN))
        self.operations[LOCKS] = [each for each in locks if each.kind == "acquire" or each.output is True] + ends

    def beliefs(self) -> dict[str, list[tuple[float, float, int, bool]]]:
        """Return each lock's confirmed holding intervals as (start, end, token, shared), sorted by time."""
        found: dict[str, list[tuple[float, float, int, bool]]] = {}
        for grant in self.operations[LOCKS]:
            if grant.kind == "acquire":
                assert isinstance(grant.output, int)
                end = max(self.held.get((grant.key, grant.output), [grant.returned]))
                if end > grant.returned:
                    found.setdefault(grant.key, []).append((grant.returned, end, grant.output, grant.input == "shared"))
        return {key: sorted(intervals) for key, intervals in found.items()}


def _value(value: Any) -> Hashable:
    return tuple(value) if isinstance(value, list) else value
