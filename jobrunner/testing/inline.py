"""`run_inline`, for unit tests of job functions. It wraps the runner of `inline=True`.

Lists of records replace the job's inputs. The output files are staged in a temporary directory, and never published.
"""

import logging
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from jobrunner.client.job import Job, changed_job
from jobrunner.client.launch.inline import LocalJob, plan_in_process
from jobrunner.client.submission.planning_lock import planning_lock
from jobrunner.client.submission.requests import make_request
from jobrunner.cluster.run_directory import locked_temporary_directory
from jobrunner.commit.registry import committer_for
from jobrunner.data.columns.rows import field_names
from jobrunner.data.formats.inputs import InputFormat
from jobrunner.data.formats.read_context import InputSplit, ReadContext
from jobrunner.data.storage.urls import canonical_url
from jobrunner.engine.functions.context import is_built_in
from jobrunner.engine.functions.keys import UnsupportedKey, encode_key
from jobrunner.engine.functions.random_numbers import preserve_random_state
from jobrunner.engine.graph.stages import JobGraph, Source, graph_of
from jobrunner.engine.planner.plan import JobPlan
from jobrunner.engine.planner.request import JobRequest
from jobrunner.engine.runtime.outputs import OutputObserver
from jobrunner.engine.runtime.user_code import UserCodeError
from jobrunner.protocol.values import MAIN_OUTPUT
from jobrunner.support.encoding.integers import divide_up
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import AttemptId
from jobrunner.support.settings.structs import OutputSection, Settings
from jobrunner.support.spec.notes import add_counts
from jobrunner.support.spec.params import unread_warnings
from jobrunner.support.spec.plan_values import OutputTarget

logger = logging.getLogger(__name__)


_URL = "<records>"

# Do not shuffle rows by partition directory.
_SETTINGS = Settings(output=OutputSection(regroup_bytes=0))


@planning_lock()
def run_inline(
    job: Job,
    records: Iterable[Any],
    *,
    params: Mapping[str, object] | None = None,
    mappers: int = 2,
    reducers: int | None = None,
    counters: dict[str, int] | None = None,
    outputs: dict[str, list[Any]] | None = None,
) -> list[Any]:
    """Run a job on a list of records in this process, and return its output.

    Exceptions from the job's functions propagate, as do the errors that would reject or fail a real run.

    Args:
        job: The job to run. Its own inputs are not read.
        records: The records for `map`, such as lines or dicts, or an Arrow table or batch. If `Job.inputs` use
            different map functions or formats, pass one list per input.
        params: The values that functions read with `param("name")`, by name.
        mappers: The number of map tasks per input, each of which reads consecutive records. The default exposes
            functions that work only if a single task sees all records.
        reducers: The number of reduce tasks. Pairs are then returned in the order in which a real run writes them. By
            default, two tasks run, and the pairs are sorted by key if the last step has a reduce.
        counters: A dict to which the job's user-defined counters are added.
        outputs: A dict that receives the list of rows of each of the job's named outputs.

    Returns:
        The (key, value) pairs, or the rows as dicts in the order of their tasks, with None for a missing field.

    Raises:
        SpecError: The job is invalid, or a task changes a global or closure variable without `reuse_processes=True`.

    Examples:
        >>> from jobrunner.testing import run_inline
        >>> job = jr.Job(map=lambda line: [(word, 1) for word in line.split()], reduce=jr.Sum())
        >>> run_inline(job, ["a b", "b"])
        [('a', 1), ('b', 2)]
    """
    if graph_of(job).logical_plan is not None:
        job = changed_job(job, given_graph=graph_of(job).compiled(reducers=reducers, keeps_sources=True))
    graph = _with_records(graph_of(job), records, max(1, mappers))

    reduce_tasks = 2 if reducers is None else reducers
    request = make_request(
        job,
        input=_URL if graph.has_uniform_inputs else (),
        output=_URL,
        reducers=reduce_tasks if graph.has_reduce else None,
        params=params,
    )
    local, written = _run(msgspec.structs.replace(request, graph=graph, is_printed=job.output_format == "text"))

    totals = local.tally.counters
    notes = local.tally.notes
    for warning in unread_warnings(notes.params_read, notes.params_unset):
        logger.warning("%s", warning)
    if counters is not None:
        add_counts(counters, {name: count for name, count in totals.items() if not is_built_in(name)})
    if outputs is not None:
        outputs.update({name: written.records(name) for name in job.outputs})

    results = written.records(MAIN_OUTPUT)
    if reducers is None and graph.stages[-1].is_reduce and not _are_rows(results):
        # Output keys may have any type.
        with suppress(UnsupportedKey):
            return sorted(results, key=lambda pair: encode_key(pair[0]))
    return results


def _run(request: JobRequest) -> tuple[LocalJob, "_WrittenRecords"]:
    with locked_temporary_directory() as root:
        # Planning advances the random generators. Restore them, since real workers would start from the earlier state.
        with preserve_random_state():
            built = plan_in_process(request, _SETTINGS, slots=1, target=OutputTarget(canonical_url(f"{root}/output")))
        committer = committer_for(built.plan)
        committer.write_sentinel()
        committer.set_up()
        local = LocalJob(built)
        written = _WrittenRecords(built.plan)
        try:
            with written.observing(request.job):
                local.run(built.plan)
        except UserCodeError as wrapper:
            raise wrapper.error from wrapper.error.__cause__
    return local, written


def _with_records(job: JobGraph, records: Iterable[Any], mappers: int) -> JobGraph:
    """Return the graph that reads `records` instead of its inputs. Raises SpecError."""
    if job.has_uniform_inputs:
        # All inputs have the same format and map function, so one list replaces them.
        job = job.with_source(job.sources[0])
        records = [records]
    inputs = [list(input_records) for input_records in records]
    if len(inputs) != len(job.sources):
        raise SpecError(f"records must have {len(job.sources)} lists, one for each of Job.inputs, not {len(inputs)}")
    return job.with_sources(lambda source: Source(_URL, _RecordList(source.format, inputs.pop(0), mappers), source.map))


class _RecordList(InputFormat):
    """An in-memory stand-in for `format`. Unlike `Items`, it has exactly `mappers` splits and pickles no records."""

    def __init__(self, format: InputFormat, records: Sequence[Any] = (), mappers: int = 0) -> None:
        self._format = format
        self._records = records
        self._mappers = mappers

    def __reduce__(self) -> tuple[object, ...]:
        # Pickle the format, as a real run would, but not the records.
        return _RecordList, (self._format,)

    def splits(self, urls: Sequence[str], context: ReadContext) -> Iterable[InputSplit]:
        return [InputSplit(_URL, b"%d" % number) for number in range(self._mappers)]

    def read_split(self, split: InputSplit, context: ReadContext) -> Iterable[Any]:
        size = divide_up(len(self._records), self._mappers)
        start = int(split.data) * size
        return self._records[start : start + size]


class _WrittenRecords(OutputObserver):
    """The pairs or rows of each output. A task that runs again replaces its earlier records."""

    def __init__(self, plan: JobPlan) -> None:
        self._plan = plan
        self._parts: dict[str, dict[int, list[Any]]] = {}  # By output and partition.

    def copies_for(self, output: str, attempt: AttemptId) -> list[Any]:
        copies: list[Any] = []
        self._parts.setdefault(output, {})[self._plan.output_partition(attempt)] = copies
        return copies

    def records(self, output: str) -> list[Any]:
        records = [record for _, part in sorted(self._parts.get(output, {}).items()) for record in part]
        if not _are_rows(records):
            return records
        null_row = dict.fromkeys(field_names(records))
        return [null_row | row for row in records]


def _are_rows(records: list[Any]) -> bool:
    return bool(records) and isinstance(records[0], dict)
