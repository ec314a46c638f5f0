"""One fuzzer run: well-behaved workers and clients run jobs, interleaved with extreme messages.

An extreme message is either generated from its type, or is a valid message with a few fields mutated.

    mode      extreme values enter as                     invariants after each step
    --------  ------------------------------------------  --------------------------------------------------------------
    requests  requests, which the leader validates        those below; the state's invariants; no contained exception;
                                                          every view can be built, fits in a frame and can be formatted
    commands  log entries, as another version may have    nothing raises in apply or in a tick; snapshots restore the
              written them without validation             state; a restored replica stays equal
"""

import asyncio
import contextlib
import re
import traceback
from collections import defaultdict
from random import Random
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import msgspec
from prometheus_client import generate_latest

from jobrunner.cli.output import formatting
from jobrunner.cluster.web.access.authorization import Caller
from jobrunner.cluster.web.api import rest
from jobrunner.cluster.web.api.routes import StreamResult, TextResponse
from jobrunner.cluster.web.monitoring import master_metrics
from jobrunner.engine.planner.plan import blob_hash
from jobrunner.master.apply.containment import INTERNAL_ERROR
from jobrunner.master.notifications import openlineage, webhook
from jobrunner.master.notifications.outbox import Notification
from jobrunner.master.service import handlers
from jobrunner.master.state.commands import (
    LEVEL,
    AnyCommand,
    CommandEntry,
    RaiseLevel,
    Submit,
    decode_entry,
    encode_entry,
)
from jobrunner.master.state.job_lifecycle import JobPhase
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.tasks import COMMIT_KINDS, AssignedAttempt
from jobrunner.protocol import client, locks, worker
from jobrunner.protocol.locations import encode_locations
from jobrunner.protocol.messages import AnyMessage
from jobrunner.protocol.rpc.tokens import AccessRole
from jobrunner.protocol.values import (
    Capacity,
    DenialKind,
    EndCause,
    HostInfo,
    InputPath,
    KeyWeight,
    OutputFile,
    PartitionWeight,
    TaskKind,
    Weights,
    WorkerLoad,
)
from jobrunner.protocol.worker import CommitOutcome
from jobrunner.support.errors import JobrunnerError, SpecError
from jobrunner.support.ids import (
    AttemptId,
    ClientId,
    Hash,
    JobId,
    SessionId,
    StageName,
    TaskId,
    Token,
    job_id_from_number,
)
from jobrunner.support.spec.notes import AttemptNotes
from jobrunner.support.spec.plan_values import DataHost
from tests.faults.fuzz.master import SETTINGS, FuzzedMaster, through_wire
from tests.faults.fuzz.values import ExtremeValues, Live, variants
from tests.support.masters.invariants import check_state
from tests.support.masters.stage_graphs import GRAPHS, chain_of

REQUESTS = [kind for kind in variants(AnyMessage) if kind in FuzzedMaster().requests._handlers]
COMMANDS = variants(AnyCommand)

# Such a message never reaches a master.
_UNSENDABLE = (SpecError, UnicodeEncodeError, msgspec.ValidationError)

# These routes need other processes.
_ROUTES = [route for route in rest.TABLE.routes if route.handler is not rest.get_log]
STEPS = 150
_PIPELINES = ("m", "mr", "mr", "mr", "mm", "mrmr")
_DRAWS_MAX = 200  # Attempts to generate a sendable message.
_WORKERS, _JOBS = 3, 3  # Concurrently.


def live_values(state: MasterState) -> Live:
    """Return the ids that a message must reference to get past the first lookup."""
    live: dict[object, list[Any]] = defaultdict(list)
    live[SessionId], live[ClientId] = list(state.sessions.live), list(state.service.clients.live)
    live[JobId], live[Hash] = list(state.jobs), state.blobs.names()
    live[Token] = [*state.assigned.by_token, *state.service.names.delayed, state.locks.last_token]
    for id, job in state.jobs.items():
        for stage in job.all_stages():
            live[StageName].append(stage.spec.name)
            live[AttemptId] += [AttemptId(id, stage.spec.name, *row) for row in enumerate(stage.last_attempt[:4])]
    live[TaskId] = [attempt.task for attempt in live[AttemptId]]
    live["job", str], live["stage", str] = live[JobId], live[StageName]
    live["output", str] = ["main", "side", "/out"]
    live["name", str] = live["key", str] = [*state.service.names.locks, "x"]
    live["partition", int] = live["worker", int] = live["lowest", int] = live["ticket", int] = [0, 1, 2]
    return live


class HonestPeers:
    """Generates the messages that correct workers and clients would send next."""

    def __init__(self, master: FuzzedMaster, rng: Random) -> None:
        self._master, self._rng = master, rng
        self._count = 0

    def next(self) -> msgspec.Struct:
        state, rng = self._master.state, self._rng
        self._count += 1
        attempts = list(state.assigned.by_token.values())
        if len(state.sessions.live) < _WORKERS or rng.random() < 0.02:
            return self._register()
        if rng.random() < (0.3 if len(state.active) < _JOBS else 0.02):
            return self._submit()
        if len(state.active) > _JOBS and rng.random() < 0.1:
            return client.KillJob(next(iter(state.active)), "too many")
        if attempts and rng.random() < 0.85:
            return self._end(rng.choice(attempts))
        return self._lock() if rng.random() < 0.6 else self.heartbeat(rng.choice(list(state.sessions.live)))

    def heartbeat(self, session: SessionId) -> worker.WorkerHeartbeat:
        controller = self._master.controller
        held = [worker.HeldAttempt(Token(token), True, token % 3 == 0, run_ms=self._rng.choice((5, 5, 9_000)))
                for token in self._master.state.assigned.by_session[session]]  # fmt: skip
        sequence = controller.workers[session].sequence if session in controller.workers else 0
        return worker.WorkerHeartbeat(session, controller.epoch, sequence, held, WorkerLoad(1, 2, 3, 4, 0.5))

    def _register(self) -> worker.RegisterWorker:
        name = self._rng.randrange(_WORKERS + 1)
        host, capacity = HostInfo(f"host{name}", "boot", "pids"), Capacity(2_000, 1 << 30, 1)
        return worker.RegisterWorker(f"dir{name}", str(self._count), name, f"host{name}:1", 1, host, 2, capacity)

    def _submit(self) -> client.SubmitWithBlobs:
        rng, chain = self._rng, list[tuple[str, TaskKind, int]]()
        letters, tasks = rng.choice(_PIPELINES), rng.choice((1, 2, 3))
        located = encode_locations([[DataHost("host0", is_private=True)]] * tasks)
        for number, letter in enumerate(letters):
            kind, tasks = (TaskKind.MAP, tasks) if letter == "m" else (TaskKind.REDUCE, 3)
            chain.append((kind + "2" * (number > 1 or letters[:number] == "m" == letter), kind, tasks))
        stages = chain_of(*chain)
        if rng.random() < 0.3:
            stages = rng.choice(list(GRAPHS.values()))(3, 3)
        id, blobs = job_id_from_number(self._count), {blob_hash(data): data for data in (b"plan", b"code", located)}
        rules = client.HostRules((InputPath("/a", 0, 0, 1), InputPath("s3://b", 1, 0, 3)), rng.choice((2, 8)), 0, 0)
        job = client.SubmitJob(id, "job", f"/out/{id}", blob_hash(b"plan"), blob_hash(b"code"), stages, 3, 1, "user",
                               rules=rules)  # fmt: skip
        return client.SubmitWithBlobs(job.with_locations(blob_hash(located)) if rng.random() < 0.3 else job, blobs)

    def _end(self, running: AssignedAttempt) -> msgspec.Struct:
        rng, attempt, token = self._rng, running.attempt, running.token
        job = self._master.state.jobs[attempt.job]
        stage = job.stage(attempt.stage)
        assert stage is not None

        # Every output has the digest 0.
        inputs, digest = job.inputs_of(stage, attempt.partition), 0
        counters = {"n": rng.choice((1, 2**64 - 1, -(2**63)))}
        notes = AttemptNotes(phase_us={"read": 5}, warnings=("odd",), params_read={"p": True}, bad_records={"/in": 1})
        weights = Weights((PartitionWeight(0, 900, 9), PartitionWeight(1, 10, 1)), (KeyWeight("'a'", 9),))

        item: worker.Ended
        if rng.random() < 0.1:
            item = worker.AttemptFailure(attempt, token, rng.choice((EndCause.EXCEPTION, EndCause.MEMORY)), "failed")
        elif rng.random() < 0.06:
            denial = worker.Denial(rng.randrange(3), rng.choice(list(DenialKind)), "is not mounted")
            item = worker.AttemptFailure(attempt, token, EndCause.NO_ACCESS, "no access", denials=(denial,))
        elif inputs and rng.random() < 0.1:
            lost = [AttemptId(attempt.job, rng.choice(inputs).source.spec.name, 0, 0)]
            return worker.ReportLostOutput(running.session, attempt, lost, rng.choice(list(worker.LossKind)))
        elif running.kind in COMMIT_KINDS:
            item = worker.CommitTaskResult(
                attempt, token, CommitOutcome.WITHDRAWN if job.phase == JobPhase.RETRACTING else CommitOutcome.DONE
            )
        elif stage.spec.final:
            schema = rng.choice(("", '["int","str"]', '["null","str"]'))
            files = [OutputFile(stage.spec.output, f"part-{attempt.partition}", 1, 10, "crc32:0", schema=schema)]
            item = worker.OutputResult(attempt, token, files, digest, counters, ran_ms=20, notes=notes)
        elif rng.random() < 0.1:
            block = worker.BlockOffer(attempt, token, digest, 10, 910, counters, weights=weights, notes=notes)
            return worker.OfferBlocks(running.session, [block])
        else:
            item = worker.MapResult(attempt, token, digest, 10, 910, counters, weights=weights, ran_ms=20, notes=notes)

        return worker.Report(running.session, [item], 20_000)

    def _lock(self) -> msgspec.Struct:
        clients, rng = list(self._master.state.service.clients.live), self._rng
        if len(clients) < 2:
            return locks.OpenClient(str(self._count), "owner", 2_000)
        put = locks.Transact([locks.Compare("x", created=0)], [locks.Put("x", b"value", True)], [locks.Delete("x")])
        operation = rng.choice((locks.Acquire("x", False, True, 100), put))
        return locks.OperationRequest(rng.choice(clients), self._count, 1, operation)


class Campaign:
    def __init__(self, seed: int, *, validated: bool) -> None:
        self._rng, self._validated = Random(seed), validated
        self.master = FuzzedMaster()
        self._peers = HonestPeers(self.master, self._rng)
        self._values = ExtremeValues(self._rng, lambda: live_values(self.master.state))
        self._viewed: dict[JobId, int] = {}
        self._last: object = None
        self._seed = seed
        self.asked: set[type] = set()

    def run(self, steps: int = STEPS) -> None:
        with contextlib.ExitStack() as stack:
            if not self._validated:
                stack.enter_context(patch.object(handlers, "validate", lambda message: message))
                for name in ("validate_result", "without_invalid_weights"):
                    stack.enter_context(patch.object(handlers, name, lambda job, item: item))
            try:
                asyncio.run(self._run(steps))
            except Exception as error:
                error.add_note(f"last message: {_shown(self._last)}")
                error.add_note(f"repeat: JOBRUNNER_SEED={self._seed} JOBRUNNER_SEEDS=1 pytest tests/faults/fuzz")
                raise

    async def _run(self, steps: int) -> None:
        master, rng = self.master, self._rng
        for step in range(steps):
            await self._step(step)
            master.seconds += rng.choice((0.05,) * 30 + (1.0, 6.0))
            if rng.random() < 0.01:
                master.elect()
            for session in list(master.state.sessions.live):
                if rng.random() < 0.7:
                    master.controller.on_heartbeat(self._peers.heartbeat(session), master.seconds)
            master.tick()
            master.check_replica()
            if self._validated:
                check_state(master.state)
                assert all(job.error is None or job.error.kind != INTERNAL_ERROR for job in master.state.jobs.values())
                await self._check_views(with_metrics=step % 10 == 0)

    async def _step(self, step: int) -> None:
        rng = self._rng
        if rng.random() < 0.5:
            await self._send(self._peers.next())
        await self._send(self._values.mutate(self._peers.next()))
        for _ in range(_DRAWS_MAX):
            if await self._send(self._values.draw(REQUESTS[step % len(REQUESTS)])):
                break
        if self._validated:
            await self._call_route(_ROUTES[step % len(_ROUTES)])
        else:
            assert any(self._apply(self._values.draw(COMMANDS[step % len(COMMANDS)])) for _ in range(_DRAWS_MAX))

    def _apply(self, command: AnyCommand) -> bool:
        """Apply a command. Return False if it could never appear in a log."""
        self._last = command
        # A master must stop at a level that it does not know.
        if isinstance(command, RaiseLevel):
            command = RaiseLevel(min(command.level, LEVEL))
        if isinstance(command, Submit) and any(one.tasks > SETTINGS.limits.tasks_max for one in command.job.stages):
            # The leader refuses this before proposing it.
            return False
        try:
            decode_entry(encode_entry(CommandEntry(1, 0, self.master.controller.epoch, command)))
        except _UNSENDABLE:
            return False
        index = self.master.index
        self.master.apply(command)
        return self.master.index > index

    async def _send(self, message: msgspec.Struct) -> bool:
        """Send a request. Return False if it could never reach a master."""
        self._last = message
        try:
            message = through_wire(message, to_master=True)
        except _UNSENDABLE:
            return False
        self.asked.add(type(message))
        answer = asyncio.ensure_future(self.master.requests.handle(message))
        await asyncio.sleep(0)
        if answer.cancel():  # A long poll.
            await asyncio.wait([answer])
        elif (error := answer.exception()) is None:
            if self._validated:
                through_wire(answer.result(), to_master=False)
        elif not isinstance(error, JobrunnerError) and (self._validated or _has_left_apply(error)):
            raise error
        return True

    async def _ask(self, message: Any) -> Any:
        return through_wire(await self.master.requests.handle(message), to_master=False)

    async def _call_route(self, route: Any, **known: Any) -> None:
        """Call a REST route, using `known` parameters and extreme values for the rest."""
        parameters = route.parameters(**known) if known else self._values.draw(route.parameters)
        self._last = route.path, parameters
        try:
            parameters = msgspec.json.decode(msgspec.json.encode(parameters), type=route.parameters)
        except _UNSENDABLE:
            return
        source = SimpleNamespace(
            call=self.master.requests.handle, settings=SETTINGS, cluster_id="c", cluster_options=""
        )
        with contextlib.suppress(*() if known else (JobrunnerError,)):
            answer = await route.handler(source, parameters, Caller(AccessRole.OPERATE))
            if isinstance(answer, TextResponse):
                assert isinstance(answer.body, bytes) or [chunk async for chunk in answer.body]
            elif not isinstance(answer, StreamResult):
                msgspec.json.encode(answer)

    async def _check_views(self, *, with_metrics: bool) -> None:
        master = self.master
        formatting.cluster_text(await self._ask(client.GetCluster()))
        formatting.jobs_text((await self._ask(client.ListJobs())).jobs, long=True)
        for id, job in list(master.state.jobs.items()):
            if self._viewed.get(id) != job.version:
                self._viewed[id] = job.version
                await self._check_job_views(id)
        if with_metrics:
            parts: Any = SimpleNamespace(master=master, config=SimpleNamespace(settings=SETTINGS))
            metrics = await master_metrics._cluster_metrics(parts, master.controller)
            generate_latest(SimpleNamespace(collect=lambda: metrics))  # type: ignore[arg-type]

    async def _check_job_views(self, id: JobId) -> None:
        status = await self._ask(client.GetJob(id))
        formatting.status_text(status)
        formatting.history_text(await self._ask(client.GetHistory(id)))
        await self._ask(client.GetAttempts(id, failed_only=True))
        for route in _ROUTES:
            if route.method == "GET" and route.path_names == ["job"]:
                await self._call_route(route, job=id)
        notice = Notification("sink", id, "committed", self.master.wall_ms())
        for stage in status.stages:
            await self._ask(client.GetColumns(id, stage.name))
        webhook.webhook_body(notice, status, "")
        msgspec.json.encode(openlineage.run_event(notice, status, "namespace"))


def _shown(value: object) -> str:
    return re.sub(r"(.{1,8}?)\1{20,}", r"\1...", repr(value)[:100_000])[:2_000]


def _has_left_apply(error: BaseException) -> bool:
    """Return whether an error was raised while an entry was applied. Elsewhere it would only fail its request."""
    return any(frame.f_code is FuzzedMaster.apply.__code__ for frame, _ in traceback.walk_tb(error.__traceback__))
