"""A driver for the worker's pure core, and the messages that tests send to it."""

import itertools

from jobrunner.protocol.values import EndCause, OutputFile, TaskKind
from jobrunner.protocol.worker import (
    AttemptFailure,
    Instruct,
    Instruction,
    MapResult,
    OutputResult,
    Start,
)
from jobrunner.support.ids import AttemptId, Epoch, Hash, JobId, SessionId, StageName, Token
from jobrunner.worker.core import actions as todo
from jobrunner.worker.core.attempts import AttemptTable

JOB, OTHER = JobId("j-" + "0" * 26), JobId("j-" + "1" * 26)


def start(token: int, kind: TaskKind = TaskKind.MAP, job: JobId = JOB) -> Start:
    return Start(AttemptId(job, StageName(kind.value), token, 0), Token(token), kind, Hash("a" * 64))


def map_done(item: Start) -> MapResult:
    return MapResult(item.attempt, item.token, 1, 2, 3, {})


def sealable(item: Start) -> OutputResult:
    return OutputResult(item.attempt, item.token, [OutputFile("main", "part-00000.txt", 1, 2, "crc32:0")], 0, {})


def failed(item: Start, cause: EndCause = EndCause.EXCEPTION) -> AttemptFailure:
    return AttemptFailure(item.attempt, item.token, cause, "no")


class Worker:
    """The core with an open session, and sequence numbering for its instructions."""

    def __init__(self, slots: int = 2, **options: int) -> None:
        self.core = AttemptTable(slots, **options)
        self.core.registered(SessionId(7), Epoch(3))
        self.core.tick(100.0)
        self._sequence = itertools.count(1)

    def instruct(self, *items: Instruction, epoch: int = 3) -> list[todo.Action]:
        return self.core.instruct(Instruct(Epoch(epoch), SessionId(7), next(self._sequence), list(items)))

    def run(self, *items: Start, timeout_s: float = 10.0) -> list[todo.Action]:
        """Start and prepare attempts, and return the resulting actions."""
        self.instruct(*items)
        return [action for item in items for action in self.core.prepared(item.token, timeout_s)]


def kinds(actions: list[todo.Action]) -> list[str]:
    return [type(action).__name__ for action in actions]
