"""Running a dataset's job, reading its records back, and describing it.

`collect` and `count` have no channel of their own. Their job commits a temporary output like any other, which the
submitter reads and deletes.
"""

import base64
import json
import os
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any

from jobrunner.api.job import Job
from jobrunner.dataset.compiler import compile_job
from jobrunner.dataset.estimates import local_files
from jobrunner.dataset.operators import Operator, ToCount, ToLines, ToOutput, ToPickles
from jobrunner.dataset.plan import Node, topological
from jobrunner.errors import SpecError, TaskError
from jobrunner.formats.outputs import OutputFormat
from jobrunner.formats.registry import output_format
from jobrunner.formats.textual.text import Lines, Text
from jobrunner.formats.values.fields import as_row
from jobrunner.protocol.client import NO_ACCESS_ERROR
from jobrunner.protocol.run_options import (
    CollectOptions,
    TaskOptions,
    WriteOptions,
    check_names,
    declared,
    select_options,
)
from jobrunner.submission.exclusive import exclusive

if TYPE_CHECKING:
    from jobrunner.client.handle import JobResult

PREVIEW_ROWS = 10
PREVIEW_INPUT_RECORDS = 1_000
_UNSHARED = (
    "output: collect(), take() and count() pass their result through a temporary directory, which the workers' hosts "
    'cannot see; name a new directory on storage that they share with this machine, as in output="s3://bucket/tmp/1"'
)


class Explanation(str):
    """Text that a prompt or a notebook shows as it is, without quotes."""

    __slots__ = ()

    def __repr__(self) -> str:
        return str(self)


def writing_job(node: Node, format: OutputFormat | str, **options: Any) -> Job:
    """Return the job that writes the records of a node. `options` are those of `compile_job`."""
    resolved = output_format(format)
    sink: Operator = ToOutput()
    if type(resolved) in (Text, Lines):
        sink = ToLines()
    return compile_job(node, sink, resolved, **options)


class Runs:
    """The runs of one dataset. It remembers the last one, for `explain`."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._last: tuple[Job, JobResult] | None = None

    def write(self, url: "str | os.PathLike[str]", format: OutputFormat | str, options: WriteOptions) -> "JobResult":
        check_names(WriteOptions, options)
        job = writing_job(self._node, format, parts=options.get("reducers"), **select_options(TaskOptions, options))
        return self._run(job, {**options, "output": url})

    def count(self, options: CollectOptions) -> int:
        _, _, lines = self._lines(self._node, ToCount(), options, is_ordered=False)
        return sum(map(int, lines))

    def collect(self, node: Node, options: CollectOptions) -> list[Any]:
        job, job_id, lines = self._lines(node, ToPickles(), options, is_ordered=True)
        return _unpickle(job, job_id, lines)

    def _lines(
        self, node: Node, sink: Operator, options: CollectOptions, *, is_ordered: bool
    ) -> tuple[Job, str, list[str]]:
        """Run the job, and return it with its id and the lines of its output."""
        from jobrunner.cluster.run_directory import temporary_output

        check_names(CollectOptions, options)
        job = compile_job(node, sink, "lines", is_ordered=is_ordered, **select_options(TaskOptions, options))
        output: AbstractContextManager[object]
        if options.get("output"):
            output = nullcontext(options["output"])
        else:
            output = temporary_output()
        with output as url:
            try:
                result = self._run(job, {**options, "output": url})
            except TaskError as error:
                is_unshared = error.fields.get("kind") == NO_ACCESS_ERROR and str(url) in error.message
                if is_unshared and not options.get("output"):
                    raise SpecError(_UNSHARED) from None
                raise
            return job, result.id, list(result.results())

    def _run(self, job: Job, options: dict[str, Any]) -> "JobResult":
        if options.get("reducers") and not job.graph.has_reduce:
            del options["reducers"]  # Whether a join needs a shuffle is not the caller's concern.
        result = job.run(**{name: value for name, value in options.items() if name not in declared(TaskOptions)})
        self._last = job, result
        return result

    def explain(self) -> str:
        if self._last is None:
            return Explanation("\n".join(_stage_lines(writing_job(self._node, "jsonl"), None)))
        job, result = self._last
        return Explanation("\n".join([f"job {result.id}", *_stage_lines(job, result)]))


@exclusive()
def _unpickle(job: Job, job_id: str, lines: list[str]) -> list[Any]:
    """Decode the lines of ToPickles. The class order of a resumed job also holds for the parts that it has reused."""
    from jobrunner.functions.pickling import load_rows, order_classes, register_classes
    from jobrunner.shipping.bundle import MAIN_ALIAS
    from jobrunner.shipping.packing.pickling import snapshot_of

    if not lines:
        return []
    headers = [json.loads(line.rpartition(" ")[0]) for line in lines if line.startswith("[")]
    _, order, memo_size = max(headers, key=lambda header: (header[0] == job_id, header[0]))
    register_classes(snapshot_of(job.graph).classes)
    order_classes(tuple(order), memo_size)
    sys.modules.setdefault(MAIN_ALIAS, sys.modules["__main__"])  # The name of this program on a worker.
    return load_rows(b"".join(base64.b64decode(line.rpartition(" ")[2]) for line in lines))


def _stage_lines(job: Job, result: "JobResult | None") -> Iterator[str]:
    statuses = {}
    if result:
        statuses = {str(stage.name): stage for stage in result.status.stages}
    for stage in job.graph.stages:
        yield f"{stage.name}: {stage.label}"
        if stage.parents:
            edge = "shuffle" if stage.is_reduce else "one-to-one"
            yield f"    reads {', '.join(stage.parents)} ({edge})"
        if stage.broadcasts:
            yield f"    reads {', '.join(stage.broadcasts)} (broadcast)"
        if result is not None:
            status = statuses[stage.name]
            yield f"    {_counted(status.tasks, 'task')}; {status.describe_totals()}"
        elif stage.sources and (files := local_files(stage.sources[0])):
            size = sum(max(0, file.bytes) for file in files)
            yield f"    reads {size} bytes in {_counted(len(files), 'file')}"


def _counted(count: int, noun: str) -> str:
    if count == 1:
        return f"1 {noun}"
    return f"{count} {noun}s"


def summary(node: Node) -> str:
    """Return the calls that make up a dataset, on one line."""
    return ", ".join(f"{one.call.method}({one.call.arguments})" for one in topological(node))


def preview_html(node: Node) -> str:
    """Compute the records of a node from the start of each source, in this process, and return them as a table."""
    from jobrunner.client.notebook import table_html

    records = Runs(node).collect(node, {"inline": True, "limit": PREVIEW_INPUT_RECORDS, "slots": 1})
    rows = []
    for record in records:
        row = as_row(record)
        if row is None:
            row = {"record": record}
        rows.append(row)
    names = list({name: None for row in rows for name in row})
    caption = f"Preview: up to {PREVIEW_ROWS} records, computed from the first {PREVIEW_INPUT_RECORDS:,} of each source"
    return table_html(names, ([row.get(name) for name in names] for row in rows), caption)
