"""In-process replay of an attempt for debugging. The job's output is never modified.

A map rereads its split, which must be unchanged. A reduce first needs all maps of its step, and any earlier steps that
they depend on: it reuses their finished work if the plan names it, and otherwise reruns them.
`run_inline` uses the same mechanism to run a whole job.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import count
from pathlib import Path

import msgspec

from jobrunner.commit.registry import committer_for
from jobrunner.engine.planner.plan import JobPlan, blob_hash
from jobrunner.engine.runtime import ipc
from jobrunner.engine.runtime.finished_parts import PartCopier, ReuseError
from jobrunner.engine.runtime.job_code import JobCode, load_code, load_whole_plan
from jobrunner.engine.runtime.local_parts import LocalParts
from jobrunner.engine.runtime.outputs import OutputObserver, is_observed
from jobrunner.protocol.balancing import PartitionSizes, Slice, choose_slices, shares_of
from jobrunner.protocol.client import EdgeKind, StageSpec
from jobrunner.protocol.rpc.tls import Certificates
from jobrunner.protocol.worker import BlockOwner, EdgeInput, MapOutputs, MapResult, OutputResult, Start
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import AttemptId, SessionId, StageName, TaskId, Token
from jobrunner.support.system.files import remove_tree
from jobrunner.support.system.time_limit import check_time_limit

_DIRECTORY_ID = "replay"  # Placeholder for a worker's directory id.


def plan_of(plan_file: str, attempt: AttemptId) -> tuple[JobPlan, StageSpec]:
    """Return the job's plan and the attempt's stage. Raises CorruptData, or SpecError if there is no such task."""
    try:
        plan = load_whole_plan(plan_file)
    except FileNotFoundError:
        raise SpecError(f"{attempt}: the job's list of input files is no longer kept") from None
    stages = {stage.name: stage for stage in plan.stages}
    stage = stages.get(attempt.stage)
    if stage is None:
        raise SpecError(f"{attempt}: the job has no stage {attempt.stage!r}; its stages are {', '.join(stages)}")
    if attempt.partition >= stage.tasks:
        raise SpecError(f"{attempt}: stage {stage.name} has tasks 0 to {stage.tasks - 1}")
    return plan, stage


class Replay(msgspec.Struct):
    """A replay that writes only to `work_directory`, which must be empty. `log` gets a line per upstream task."""

    plan_file: str
    code_file: str
    work_directory: Path
    log: Callable[[str], None]
    cluster_token: str = ""  # This field and the next give access to the finished work on workers.
    certificates: Certificates | None = None

    def run(self, attempt: AttemptId, plan: JobPlan, stage: StageSpec) -> MapResult | OutputResult:
        """Run the attempt. `plan` and `stage` come from `plan_of`.

        Propagates errors from user code, imports and I/O.
        """
        output = msgspec.structs.replace(plan.output, url=str(self.work_directory / "output"), commit="directory")
        plan = msgspec.structs.replace(plan, output=output)
        if plan.has_requirements:
            from jobrunner.engine.shipping.loading.environment import enter_environment

            conflict = "the job has other versions of jobrunner's dependencies; to use them, replay in its environment"
            enter_environment(self.code_file, on_install=lambda: None, on_conflict=lambda: self.log(conflict))
        code = JobCode(plan, self.plan_file, load_code(self.code_file, self.plan_file).functions)
        if stage.final:
            committer = committer_for(plan)
            committer.write_sentinel()
            committer.set_up()
        attempts = LocalAttempts(code, self.work_directory, log=self.log)
        attempts.cluster_token = self.cluster_token
        attempts.certificates = self.certificates
        return attempts.run(attempt)


class LocalAttempts:
    """An in-process substitute for a slot, for one job. Map output is stored in `work_directory`."""

    def __init__(self, code: JobCode, work_directory: Path, *, log: Callable[[str], None] = lambda text: None) -> None:
        self.plan_file = code.plan_file
        self.work_directory = work_directory
        self.log = log
        self.finished: tuple[str, ...] = ()  # The directories that hold finished work.
        self.cluster_token = ""
        self.certificates: Certificates | None = None
        self.converts_parts = False  # Whether a second attempt of a final task converts the parts of the first.
        self._sealed: dict[TaskId, tuple[OutputResult, LocalParts]] = {}
        self._resume = code.plan.resume
        self._tokens = count(1)
        self._specs = {spec.name: spec for spec in code.plan.stages}
        self._code = code.by_stage()
        self._map_results: dict[AttemptId, MapResult] = {}
        self._job = code.plan.job
        self._slices: dict[StageName, list[Slice]] = {}
        (work_directory / "blocks").mkdir()

    def run(self, attempt: AttemptId, *, schemas: Mapping[str, str] | None = None) -> MapResult | OutputResult:
        """Run an attempt after its upstream tasks. `schemas` are those of the tables written so far, by output."""
        check_time_limit()
        spec = self._specs[attempt.stage]
        if attempt.partition >= (tasks := self.tasks_of(spec.name)):
            raise SpecError(f"{attempt}: stage {spec.name} has tasks 0 to {tasks - 1}")

        shares = shares_of(spec, self._slices_of(spec), attempt.partition, self.tasks_of)
        edges = tuple(
            EdgeInput(edge.source, share=share, is_broadcast=edge.kind is EdgeKind.BROADCAST) for edge, share in shares
        )
        outputs = tuple(self._run_sources(attempt, edge) for edge in edges)

        schemas = dict(schemas or {})
        token = Token(next(self._tokens))
        schema = schemas.pop(spec.output, "")
        # Only an agent looks a plan up by its hash.
        plan = blob_hash(b"")
        start = Start(attempt, token, spec.kind, plan, schema=schema, inputs=edges, schemas=schemas, stage_tasks=tasks)
        run = ipc.ExecuteAttempt(
            start,
            plan=self.plan_file,
            directory=str(self.work_directory),
            scratch=str(self.work_directory / "scratch"),
            directory_id=_DIRECTORY_ID,
            cluster_token=self.cluster_token,
            certificates=self.certificates,
            outputs=outputs,
            finished=self.finished,
        )

        if spec.final and self.converts_parts and not is_observed(self._job):
            return self._run_or_convert(run)
        done = self._code[spec.name].run_attempt(run, check_time_limit, None)
        if isinstance(done, MapResult):
            self._map_results[attempt] = done
        return done

    def _run_or_convert(self, run: ipc.ExecuteAttempt) -> OutputResult:
        start = run.start
        code = self._code[start.attempt.stage]
        prefix = self.work_directory / f"parts-{start.token}"
        if start.attempt.task in self._sealed:
            earlier, parts = self._sealed[start.attempt.task]
            with suppress(ReuseError):
                files = PartCopier(code.plan, start, run.scratch, OutputObserver()).copy(list(parts.parts()))
                return msgspec.structs.replace(earlier, attempt=start.attempt, token=start.token, files=files)

        parts = LocalParts(prefix)
        with parts.observing(self._job):
            result = code.run_attempt(run, check_time_limit, None)
        assert isinstance(result, OutputResult)
        self._sealed[start.attempt.task] = result, parts
        return result

    def delete_output(self, name: StageName) -> None:
        """Delete the block files of a stage. No task may read them afterwards."""
        remove_tree(str(self.work_directory / "blocks" / self._job / name))

    def tasks_of(self, name: StageName) -> int:
        """Return the number of tasks of a stage. If that depends on the size of its input, run the upstream tasks."""
        spec = self._specs[name]
        if spec.one_to_one:
            return self.tasks_of(spec.one_to_one[0])
        return len(self._slices_of(spec)) or spec.tasks

    def _slices_of(self, spec: StageSpec) -> list[Slice]:
        """Return the partitions and maps that each task of the stage reads, as the masters would choose them."""
        if spec.balancing is None:
            # The stage's partitions are never coalesced or split.
            return []
        if spec.name not in self._slices:
            maps = [self.tasks_of(edge.source) for edge in spec.edges]
            sizes = [PartitionSizes() for _ in spec.edges]
            for edge, tasks, edge_sizes in zip(spec.edges, maps, sizes, strict=True):
                for done in self._run_or_get_results(spec.name, edge.source, range(tasks)).values():
                    if edge.kind is EdgeKind.SHUFFLE and done.weights is not None:
                        edge_sizes.add(done.weights, file_bytes=done.bytes, file_rows=done.rows)
            self._slices[spec.name] = choose_slices(spec.balancing, spec.tasks, sizes, maps)
        return self._slices[spec.name]

    def _run_sources(self, reader: AttemptId, edge: EdgeInput) -> ipc.EncodedOutputs:
        """Run the unfinished tasks whose output an edge carries, and return their MapOutputs."""
        tasks = self.tasks_of(edge.stage)
        partitions = range(tasks)
        if edge.share:
            # The reader needs only some of the upstream tasks.
            partitions = range(edge.share.first, edge.share.last)
        done = self._run_or_get_results(str(reader), edge.stage, partitions)
        return ipc.EncodedOutputs(data=msgspec.msgpack.encode(_map_outputs(done, tasks)))

    def _run_or_get_results(self, reader: str, source: StageName, partitions: range) -> dict[int, MapResult]:
        """Return the results of some tasks of a stage, running those that have not run yet."""
        done = dict[int, MapResult]()
        for partition in partitions:
            attempt = AttemptId(self._job, source, partition, 0)
            if attempt not in self._map_results:
                verb = "running"
                if self._resume and self._resume.record_of(attempt):
                    verb = "reusing"
                self.log(f"{reader}: {verb} upstream task {source} {partition + 1} of {self.tasks_of(source)}")
                self.run(attempt)
            done[partition] = self._map_results[attempt]
        return done


def _map_outputs(done: dict[int, MapResult], tasks: int) -> MapOutputs:
    """Build MapOutputs for local outputs. Tasks that did not run get zeros, which are never read."""
    outputs = MapOutputs(
        version=0,
        owners=[BlockOwner(SessionId(0), _DIRECTORY_ID, "")],
        owner=[0] * tasks,
        attempt=[0] * tasks,
        token=[Token(0)] * tasks,
        digest=[0] * tasks,
        bytes=[0] * tasks,
    )
    for partition, report in done.items():
        outputs.token[partition] = report.token
        outputs.digest[partition] = report.digest
        outputs.bytes[partition] = report.bytes
    return outputs
