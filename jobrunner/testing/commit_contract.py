"""The commit contract of table formats. It runs the real committer, and interleaves its steps at failpoints."""

import secrets
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import BinaryIO, cast
from uuid import uuid4

from jobrunner.commit.committer import OutputCommitter, OutputRequest
from jobrunner.commit.registry import TABLE, committer_for, committer_named
from jobrunner.data.formats.outputs import OutputFormat, with_mode, writing_rows
from jobrunner.data.formats.values.row_buffer import RowBuffer
from jobrunner.lakehouse.format.table import JobMark, JobOutcome, Mode, TableChange, TableSink
from jobrunner.protocol.worker import Winner, Winners
from jobrunner.support.errors import CommitRefused, SpecError, StagingGone
from jobrunner.support.failpoints import NAMES, intercepted
from jobrunner.support.ids import Token, new_job_id
from jobrunner.support.settings.structs import OutputSection
from jobrunner.support.spec.job_key import JobKey
from jobrunner.support.spec.plan_values import CommitPlan, OutputPlan
from jobrunner.support.system.clock import wall_ms

_PUBLISH_STEPS = [name for name in NAMES if name.startswith("table.publish.")]
_COMMITTED_STEP = "table.publish.after"

# Each job writes one row, with one of these values.
_OLD, _NEW, _LATER, _LOSER = "old", "new", "later", "losing attempt"


def check_table_commits(
    format: OutputFormat, tables: Iterator[str], read_rows: Callable[[str], Iterable[Mapping[str, object]]]
) -> None:
    """Check that a table format commits exactly once in the modes error and overwrite, and append if it has that.

    Publishers are stopped or delayed at each step, while successors, aborts and other jobs proceed. The check runs in
    this process, and does not delete its tables.

    Args:
        format: The format, with any options that locate its tables, such as a catalog.
        tables: An endless supply of paths, URLs or identifiers of tables that do not exist.
        read_rows: Takes one of those, and returns the table's rows as dicts, or none if it does not exist. It should
            use the format's own library.

    Raises:
        AssertionError: The format violates the contract. A note names the mode and the scenario.
        SpecError: The format does not write tables.
    """
    sink = format.open_sink()
    if not isinstance(sink, TableSink):
        raise SpecError(f"{sink.name} has no TableSink; test a format of files with check_row_format")

    scenarios: dict[str, Callable[[_Scenario], None]] = {
        "a commit is based on an old version": _Scenario.stale_commit,
        "two runs have the same job_id": _Scenario.repeated_key,
    }
    for step in _PUBLISH_STEPS:
        scenarios[f"the publisher dies at {step}"] = partial(_Scenario.crash, step=step)
        scenarios[f"the publisher is overtaken at {step}"] = partial(_Scenario.overtake, step=step)
        scenarios[f"the job is aborted at {step}"] = partial(_Scenario.abort, step=step)

    for mode in (mode for mode in ("error", "append", "overwrite") if mode in sink.modes):
        for name, run in scenarios.items():
            try:
                run(_Scenario(sink, mode, next(tables), read_rows))
            except Exception as error:
                error.add_note(f"(in the mode {mode}, when {name})")
                raise


class _Crash(BaseException):
    """The death of a process. Like a signal, it bypasses the committer's error handling."""


def _crash() -> None:
    raise _Crash


class _StagedJob:
    """A job that is ready to commit one row, and that also has the file of a losing attempt."""

    def __init__(self, format: OutputFormat, table: str, value: str, key: JobKey | None) -> None:
        target = committer_named(TABLE).validate(OutputRequest(table, "error", format=format))
        output = OutputPlan(
            target.url,
            "error",
            target.format,
            format.extension,
            target.commit,
            table_version=target.table_version,
            key=key,
        )
        self.id = new_job_id(wall_ms(), secrets.randbits(80))
        self._plan = CommitPlan(self.id, output, [], OutputSection(publish_attempts_max=3, retry_ms=10))

        self.committer.write_sentinel()
        self.committer.set_up()
        self._write(_LOSER, attempt=0)
        self._winners = Winners([self._write(value, attempt=1)], {})

    @property
    def committer(self) -> OutputCommitter:
        """A new committer, since each step may run on another worker."""
        return committer_for(self._plan)

    def _write(self, value: str, *, attempt: int) -> Winner:
        output = self._plan.output
        buffer = RowBuffer(output.format)
        buffer.add_all([{"value": value}])

        token = Token(attempt + 1)
        with self.committer.open_attempt(0, attempt, token) as files:
            for directory, batches in buffer.parts():
                file = files.create(f"{directory}part-00000{output.extension}")
                with writing_rows(output, cast(BinaryIO, file), buffer.file_schema()) as writer:
                    for batch in batches:
                        writer.write_batch(batch)
                file.records, file.schema = writer.records, buffer.schema
            return Winner(0, attempt, token, files.seal())

    def publish(self) -> None:
        self.committer.publish(self._winners)

    def finish(self) -> None:
        self.publish()
        self.committer.clean_up()


class _Scenario:
    """One table. It starts with an old row, unless the mode is "error"."""

    def __init__(
        self, sink: TableSink, mode: str, table: str, read_rows: Callable[[str], Iterable[Mapping[str, object]]]
    ) -> None:
        self._sink = sink
        self._mode = mode
        self._table = table
        self._read_rows = read_rows
        self._before = [] if mode == "error" else [_OLD]
        self._after = [_OLD, _NEW] if mode == "append" else [_NEW]
        if self._before:
            self._stage("error", _OLD).finish()

    def crash(self, step: str) -> None:
        """A successor finishes the commit, and adds no second version if the first publisher got through."""
        job = self._stage(self._mode, _NEW)
        with intercepted(step, _crash), suppress(_Crash):
            job.publish()

        if step == _COMMITTED_STEP:
            self._stage("overwrite", _LATER).finish()
        job.finish()
        self._expect([_LATER] if step == _COMMITTED_STEP else self._after)

    def overtake(self, step: str) -> None:
        """A publisher that wakes up after its successor and a later job changes nothing."""
        job = self._stage(self._mode, _NEW)

        def meanwhile() -> None:
            job.finish()
            self._stage("overwrite", _LATER).finish()

        with intercepted(step, meanwhile):
            job.publish()
        self._expect([_LATER])

    def abort(self, step: str) -> None:
        """An abort stops a delayed publisher, or else keeps its commit. An aborted job can be run again."""
        job = self._stage(self._mode, _NEW)
        with intercepted(step, job.committer.clean_up), suppress(CommitRefused, StagingGone):
            job.publish()

        if step != _COMMITTED_STEP:
            self._expect(self._before)
            self._stage(self._mode, _NEW).finish()
        self._expect(self._after)

    def stale_commit(self) -> None:
        """An abort that has loaded the table just before the job's commit must fail, and then find that commit."""
        table = self._sink.open_table(self._sink.address(self._table))
        job = self._stage(self._mode, _NEW)
        stale = table.load()
        job.finish()
        current = table.load()
        assert current is not None, "the table does not exist after a commit"

        mark = JobMark(job.id, JobOutcome.ABORTED, uuid4())
        try:
            if stale is None:
                table.create(mark, current.layout(cast(Mode, self._mode)), current.location, TableChange("append", []))
            else:
                stale.commit(mark, TableChange("append", []))
        except Exception:
            # Each library has its own error for a conflict.
            latest = table.load()
            assert latest and latest.outcome(job.id) == JobOutcome.COMMITTED, "the job's mark was lost"
        else:
            raise AssertionError("a commit succeeded although its version was not the latest")
        self._expect(self._after)

    def repeated_key(self) -> None:
        """The table remembers a job_id, even after an overwrite."""
        key = JobKey("nightly", inputs="", params="", code="")
        self._stage(self._mode, _NEW, key).finish()
        self._stage("overwrite", _LATER).finish()

        repeat = self._stage("overwrite", _NEW, key)
        with suppress(CommitRefused):
            repeat.publish()
        repeat.committer.clean_up()
        self._expect([_LATER])

    def _stage(self, mode: str, value: str, key: JobKey | None = None) -> _StagedJob:
        return _StagedJob(with_mode(self._sink.format, mode), self._table, value, key)

    def _expect(self, values: list[str]) -> None:
        found = sorted(str(row["value"]) for row in self._read_rows(self._table))
        if found != sorted(values):
            raise AssertionError(f"{self._table} has the rows {found}, expected {sorted(values)}")
