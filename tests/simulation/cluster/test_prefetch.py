"""Randomized tests of prefetching: each attempt starts once and is reported with its actual outcome."""

import random
from collections import deque

import pytest

from jobrunner.protocol.values import EndCause
from jobrunner.protocol.worker import AttemptFailure, Ended, Start, Stop
from jobrunner.support.ids import Token
from jobrunner.worker.core import actions as todo
from jobrunner.worker.core.attempts import AttemptTable
from tests.support.fakes.worker_core import Worker, failed, map_done, start


class Process:
    """A slot process and its two sockets. It runs attempts in order until one fails."""

    def __init__(self) -> None:
        self.given: deque[Start] = deque()
        self.runs: Start | None = None
        self.told: deque[Ended] = deque()
        self.over = False  # It has failed or died.
        self.killed = False


class Life:
    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.worker = Worker(slots=2, slot_attempts_max=self.rng.choice((3, 1000)))
        self.core: AttemptTable = self.worker.core
        self.processes: dict[int, Process] = {}
        self.begun: list[Token] = []
        self.died_with: set[Token] = set()
        self.stopped: set[Token] = set()
        self.items: list[Start] = []
        self.now = 100.0
        self.todo: deque[todo.Action] = deque()

    def perform(self, actions: list[todo.Action]) -> None:
        """Perform actions in the order in which the core emitted them, including follow-up actions."""
        self.todo += actions
        if len(self.todo) > len(actions):
            return  # The outer call performs these too.
        while self.todo:
            action = self.todo[0]
            if isinstance(action, todo.StartSlot):
                self.processes[action.slot] = Process()
            elif isinstance(action, todo.RunAttempt):
                assert not self.processes[action.slot].killed, "sent to a slot that is being killed"
                self.processes[action.slot].given.append(action.start)
            elif isinstance(action, todo.KillSlot):
                self.processes[action.slot].killed = True
            elif isinstance(action, todo.RecallAttempts):
                tokens = self.recall(action.slot)
                self.perform(self.core.recalled(action.slot, tokens))
            self.todo.popleft()

    def recall(self, number: int) -> list[Token]:
        process = self.processes[number]
        tokens = [item.token for item in process.given]
        process.given.clear()
        self.hear(number)
        return tokens

    def hear(self, number: int) -> None:
        told = self.processes[number].told
        while told:
            self.perform(self.core.ended(told.popleft(), run_us=self.rng.choice((50, 50, 5000))))

    def resume(self, process: Process) -> None:
        """Finish the current attempt and start the next."""
        if process.over:
            return
        if process.runs is not None:
            fails = self.rng.random() < 0.05
            process.told.append(failed(process.runs) if fails else map_done(process.runs))
            process.runs, process.over = None, fails
        if process.given and not process.over:
            process.runs = process.given.popleft()
            self.begun.append(process.runs.token)

    def die(self, number: int) -> None:
        process = self.processes[number]
        if process.runs is not None:
            self.died_with.add(process.runs.token)
        process.over = True
        self.hear(number)
        tokens = [item.token for item in process.given]
        del self.processes[number]
        self.perform(self.core.slot_exited(number, EndCause.SIGNAL, "died", "", tokens))

    def step(self) -> None:
        number = self.rng.choice(list(self.processes) or [0])
        draw = self.rng.random()
        if draw < 0.15 or not number:
            items = [start(len(self.items) + 1 + count) for count in range(self.rng.randint(1, 20))]
            self.items += items
            self.perform(self.worker.instruct(*items))
            for item in items:
                self.perform(self.core.prepared(item.token, 10.0))
        elif draw < 0.6:
            self.resume(self.processes[number])
        elif draw < 0.8:
            self.hear(number)
        elif draw < 0.85 or self.processes[number].killed:
            self.die(number)
        elif draw < 0.9:
            item = self.rng.choice(self.items)
            if item.token not in self.core._ended:
                self.stopped.add(item.token)
                self.perform(self.worker.instruct(Stop(item.token, EndCause.SUPERSEDED)))
        else:
            self.now += 0.1
            self.perform(self.core.tick(self.now))

    def finish(self) -> None:
        while self.processes:
            for number in list(self.processes):
                self.resume(self.processes[number])
                self.hear(number)
                process = self.processes[number]
                if process.killed or (process.runs is None and not process.given):
                    self.die(number)


@pytest.mark.parametrize("first", range(0, 200, 40))
def test_each_attempt_starts_once_and_reports_its_outcome(first: int) -> None:
    """An attempt that runs twice writes twice, and one blamed for another's crash can fail a job."""
    for seed in range(first, first + 40):
        life = Life(seed)
        for _ in range(150):
            life.step()
        life.finish()
        assert len(set(life.begun)) == len(life.begun), seed
        reports = {report.token: report for report in life.core.reports(10_000)}
        missing = {item.token for item in life.items} - set(reports) - life.stopped
        assert not missing, (seed, missing)
        for token, report in reports.items():
            if isinstance(report, AttemptFailure) and report.message == "died":
                assert token in life.died_with, (seed, token)
