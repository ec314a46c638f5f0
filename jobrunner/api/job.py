"""Job, Step and Input: plain values that describe a job. Making one starts nothing and opens no file."""

import re
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from decimal import Decimal, InvalidOperation
from os import PathLike
from typing import TYPE_CHECKING, Any, Literal, cast

from jobrunner.errors import SpecError
from jobrunner.functions.decorators import is_batch, takes_blocks, takes_split
from jobrunner.functions.reducers import BuiltinReducer, Count, First, Max, Min, Sum
from jobrunner.functions.total_order import TotalOrder
from jobrunner.protocol.values import ResourceRequest
from jobrunner.spec.formats import InputFormat, OutputFormat, Text, input_format, output_format
from jobrunner.words import WordCounter

if TYPE_CHECKING:
    from jobrunner.api.handle import JobResult
    from jobrunner.spec.settings import Settings

# --- task needs ------------------------------------------------------------------------------------------------------
# Reads what the tasks of a job need: processors, memory and GPUs.

CPUS_MAX, GPUS_MAX, MEMORY_MAX = 10_000, 1_000, 1 << 50
_SIZE = re.compile(r"\s*(?P<number>\d+(\.\d+)?)\s*(?P<unit>[a-z]*)\s*", re.IGNORECASE)
_UNITS = {"": 1, "b": 1} | {
    name: base**power
    for power, letter in enumerate("kmgt", 1)
    for name, base in ((f"{letter}ib", 1024), (f"{letter}i", 1024), (f"{letter}b", 1000))
}


def read_resource_request(
    cpus: float | None = None, memory: int | str | None = None, gpus: int | None = None
) -> ResourceRequest:
    """Check what a task needs. None: no more than a slot has. Raises SpecError."""
    return ResourceRequest(
        _milli_cpus(cpus) if cpus is not None else 0, _bytes(memory) if memory is not None else 0, _gpus(gpus)
    )


def _milli_cpus(cpus: object) -> int:
    if isinstance(cpus, bool) or not isinstance(cpus, int | float) or not 0.001 <= cpus <= CPUS_MAX:
        raise SpecError(f"cpus: found {cpus!r}, allowed: a number of processors from 0.001 to {CPUS_MAX}")
    return round(cpus * 1000)


def _gpus(gpus: object) -> int:
    if gpus is None:
        return 0
    if isinstance(gpus, bool) or not isinstance(gpus, int) or not 0 <= gpus <= GPUS_MAX:
        raise SpecError(f"gpus: found {gpus!r}, allowed: an integer from 0 to {GPUS_MAX}")
    return gpus


def _bytes(memory: object) -> int:
    """Return a size in bytes. `memory` is a number of bytes, or a text such as "4 GiB"."""
    match = _SIZE.fullmatch(str(memory)) if isinstance(memory, int | str) and not isinstance(memory, bool) else None
    unit = _UNITS.get(match["unit"].lower()) if match else None
    try:
        size = int(Decimal(match["number"]) * unit) if match and unit else 0
    except InvalidOperation:
        size = 0
    if not 1 << 20 <= size <= MEMORY_MAX:
        raise SpecError(f"memory: found {memory!r}, allowed: at least 1 MiB, as 4GiB, 500MB or a number of bytes")
    return size


# --- job -------------------------------------------------------------------------------------------------------------

Urls = str | PathLike[str] | Iterable[str | PathLike[str]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Step:
    """One map and one reduce, or only a map if `reduce` is None. `Job(steps=[Step(...), Step(...)])` chains steps.

    map:         `map(record)` yields (key, value) pairs, or returns a list of them or None.
    reduce:      `reduce(key, values)` yields output pairs. `values` is an iterator and can be read once. Or a built-in
                 reducer: Sum(), Count(), Min(), Max(), Mean(), Distinct(), TopK(n), First(), Collect(), Each().
    combine:     Like `reduce`, for the pairs of one map task before they are sent. It may run 0, 1 or many times.
    partition:   `partition(key, reducers)` returns the number of the reducer that gets the key, from 0. Or
                 TotalOrder(): then the output is in order over all parts.
    sort_values: Give `reduce` the values of a key in order. They must be of types that keys may have.

    A function may also be an object with `__call__`, or a class with setup(), `__call__` and close(). All three may
    yield pairs.
    """

    map: Callable[..., Any]
    reduce: Any = None
    combine: Any = None
    partition: Callable[..., int] | TotalOrder | None = None
    sort_values: bool = False

    def __post_init__(self) -> None:
        if not callable(self.map):
            raise _wrong("map", self.map, "a function of one record")
        if is_batch(self.map) and takes_split(self.map):
            raise SpecError("map: found both @batch and @whole_split, allowed: one of them")
        if self.reduce is not None and not _can_reduce(self.reduce):
            raise _wrong("reduce", self.reduce, "a function of key and values, a built-in reducer, or None")
        if self.combine is not None and not _can_reduce(self.combine):
            raise _wrong("combine", self.combine, "a function of key and values, a built-in reducer, or None")
        if self.partition is not None and not callable(self.partition) and not isinstance(self.partition, TotalOrder):
            allowed = "a function of key and number of reducers, TotalOrder(), or None"
            raise _wrong("partition", self.partition, allowed)
        self._check_builtin_reducers()
        if isinstance(self.map, WordCounter) and (
            self.reduce is None or (isinstance(self.reduce, BuiltinReducer) and not isinstance(self.reduce, Sum))
        ):
            raise _wrong(
                "reduce", self.reduce, "Sum(), or a function that adds, because count_words() gives partial counts"
            )
        if self.reduce is None:
            for key, value in (("combine", self.combine), ("partition", self.partition)):
                if value is not None:
                    raise SpecError(f"{key}: given without reduce, allowed: only together with a reduce function")
            if self.sort_values:
                raise SpecError("sort_values: found True without reduce, allowed: only together with a reduce function")

    def _check_builtin_reducers(self) -> None:
        """Refuse combinations in which one function would get the partial results of another reducer as values."""
        if self.sort_values and isinstance(self.reduce, BuiltinReducer):
            reason = "allowed: only with a reduce function, or Collect()"
            raise SpecError(f"sort_values: found True with {self.reduce}, whose values have no order; {reason}")
        if isinstance(self.combine, BuiltinReducer) and self.combine != self.reduce:
            if not isinstance(self.combine, Sum | Count | Min | Max | First):
                allowed = "a function, Sum(), Count(), Min(), Max() or First()"
                raise SpecError(f"combine: found {self.combine} with another reduce, allowed: {allowed}")
            if self.sort_values:
                raise SpecError(f"combine: found {self.combine} with sort_values, allowed: a function")


InputFormatName = Literal["text", "csv", "jsonl", "parquet", "sequence"]


@dataclass(frozen=True, slots=True)
class Input:
    """Files that a job always reads, with their own format and map function: `Input("users.csv", Csv(), map=users)`.

    `urls` are as for `Job.run`. `map` None: the job's map function.
    """

    urls: Urls
    format: InputFormat | InputFormatName = "text"
    map: Callable[..., Any] | None = None


def _calling_module() -> str:
    """Return the name of the module that is making a Job, or "" for code that `exec` runs."""
    frame = sys._getframe(1)
    while frame.f_back is not None and str(frame.f_globals.get("__name__")).startswith("jobrunner."):
        frame = frame.f_back
    name = str(frame.f_globals.get("__name__"))
    return name if getattr(sys.modules.get(name), "__dict__", None) is frame.f_globals else ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """Describes a job: a map and a reduce function, or several steps. Making a Job starts nothing.

        def words(line: str):
            for word in line.split():
                yield word, 1

        job = Job(map=words, reduce=Sum())
        job.run(input="books/", output="counts")

    map, reduce, combine, partition, sort_values: as for Step.
    name:          Shown by `jobrunner jobs`. By default the name of the file or of the map function.
    input_format:  "text" gives `map` each line as a str. "csv", "jsonl" and "parquet" give a dict. See also Text, Csv,
                   JsonLines, Parquet, SequenceFile.
    output_format: "text" writes key, tab, value. Or "lines", "csv", "jsonl", "parquet", "arrow".
    steps:         [Step(...), Step(...)] instead of the functions. `map` of a later step gets the (key, value) pairs of
                   the step before. Each task gets one part of them, in key order.
    inputs:        [Input(...), ...]: files that the job always reads, each with its own format or map function.
    files:         Files that the functions need. `open("stop.txt")` finds "data/stop.txt"; "PATH#NAME" renames it.
                   Relative paths begin in the current directory or beside the job file.
    archives:      The same, unpacked into a directory with the archive's name.
    requirements:  A requirements.txt, or its lines. Each worker installs these packages once.
    cpus, memory:  What each map and reduce task needs, as 4 and "8GiB". By default the share of one slot. A task that
                   needs more takes several slots.
    gpus:          GPUs of each of these tasks. It sees only its own (CUDA_VISIBLE_DEVICES).
    on_error:      If `map` raises for a record: "fail" fails the job, "skip" counts the record and goes on, "keep" also
                   writes it to `_bad_records/` in the output. At most `input.bad_records_max` records may be bad.
    reuse_processes: Let a process run several tasks of this job even if the functions may leave state in it, such as a
                   model in a `functools.cache`. The output must not depend on which tasks ran there before.

    Raises SpecError for values that cannot work together.
    """

    map: Callable[..., Any] | None = None
    reduce: Any = None
    combine: Any = None
    name: str = ""
    partition: Callable[..., int] | TotalOrder | None = None
    sort_values: bool = False
    input_format: InputFormat | InputFormatName = "text"
    output_format: OutputFormat | Literal["text", "lines", "csv", "jsonl", "parquet", "arrow"] = "text"
    steps: Sequence[Step] = ()
    inputs: Sequence[Input] = ()
    files: Sequence[str | PathLike[str]] = ()
    archives: Sequence[str | PathLike[str]] = ()
    requirements: str | PathLike[str] | Sequence[str] = ()
    on_error: Literal["fail", "skip", "keep"] = "fail"
    cpus: float | None = None
    memory: int | str | None = None
    gpus: int | None = None
    reuse_processes: bool = False
    _module: str = field(default_factory=_calling_module, repr=False, compare=False)  # Workers import it first.

    def __post_init__(self) -> None:
        read_resource_request(self.cpus, self.memory, self.gpus)
        output_format(self.output_format)
        if self.on_error not in ("fail", "skip", "keep"):
            raise _wrong("on_error", self.on_error, "'fail', 'skip' or 'keep'")
        if not all(isinstance(source, Input) for source in self.inputs):
            raise _wrong("inputs", self.inputs, "a list of Input(...)")
        if self.inputs and self.input_format != "text":
            raise SpecError("input_format: given together with inputs, allowed: in each Input(..., format)")
        functions = (self.map, self.reduce, self.combine, self.partition, self.sort_values or None)
        if self.steps and any(value is not None for value in functions):
            keys = "map, reduce, combine, partition or sort_values"
            raise SpecError(f"steps: given together with {keys}, allowed: one or the other")
        if not all(isinstance(step, Step) for step in self.steps):
            raise _wrong("steps", self.steps, "a list of Step(...)")
        for source in self.sources:
            replace(self.first, map=cast(Any, source.map))  # Checks this map with the step's other functions.
            if takes_blocks(source.map) and not isinstance(source.format, Text):
                name = type(source.map).__name__
                raise SpecError(f"input_format: found {source.format}, allowed: 'text', because {name} reads text")
        if isinstance(self.first.partition, TotalOrder) and not self.reads_alike:
            raise SpecError("partition: found TotalOrder() with several formats or map functions, allowed: one of each")
        for key, paths in (("files", self.files), ("archives", self.archives)):
            if isinstance(paths, str | bytes) or not all(isinstance(path, str | PathLike) for path in paths):
                raise _wrong(key, paths, "a list of paths")
        for number, step in enumerate(self.chain[1:], 2):
            _check_later_step(step, number)
        maps = [source.map for source in self.sources] + [step.map for step in self.chain[1:]]
        if self.on_error != "fail" and any(is_batch(function) or takes_split(function) for function in maps):
            reason = "because a map function takes many records at once"
            raise SpecError(f"on_error: found {self.on_error!r}, allowed: 'fail', {reason}")

    @property
    def first(self) -> Step:
        """The step that reads the job's input."""
        return self.chain[0]

    @property
    def sources(self) -> tuple[Input, ...]:
        """`inputs`, each with its format and map function. Without `inputs`, one Input that names no files."""
        if not self.inputs:
            return (Input((), input_format(self.input_format), self.first.map),)
        return tuple(Input(one.urls, input_format(one.format), one.map or self.first.map) for one in self.inputs)

    @property
    def reads_alike(self) -> bool:
        """True if all inputs have the same format and the same map function."""
        first, *others = self.sources
        return all(other.format == first.format and other.map is first.map for other in others)

    @property
    def chain(self) -> tuple[Step, ...]:
        """The job's steps, in order. There is at least one."""
        if self.steps:
            return tuple(self.steps)
        function = self.map or next((source.map for source in self.inputs if source.map is not None), None)
        if function is None or (self.map is None and not all(source.map for source in self.inputs)):
            raise SpecError("map: not given, allowed: a function of one record")
        only = Step(
            map=function,
            reduce=self.reduce,
            combine=self.combine,
            partition=self.partition,
            sort_values=self.sort_values,
        )
        return (only,)

    def run(
        self,
        *,
        input: Urls = (),
        output: str | PathLike[str],
        reducers: int | None = None,
        params: Mapping[str, object] | None = None,
        if_exists: Literal["error", "replace"] = "error",
        job_id: str | None = None,
        cluster: str | PathLike[str] | None = None,
        masters: int = 3,
        workers: int = 1,
        slots: int | None = None,
        queue: str = "default",
        priority: str = "normal",
        slots_max: int | None = None,
        settings: "Settings | Mapping[str, object] | None" = None,
    ) -> "JobResult":
        """Run the job to its end and return its result.

            job.run(input="books/", output="counts")                          on this machine, nothing to set up
            job.run(input="books/", output="counts", cluster=".jobrunner")    on a running cluster

        input:     Files, globs, directories or URLs; one or a list. Leave it out if the job has `inputs`.
        output:    Directory to make. It is complete when it has the file _SUCCESS.
        reducers:  Number of output parts. None: one for each slot.
        params:    {"name": value}, which the functions read with `param("name")`.
        if_exists: "replace" replaces the output of an earlier job. "error" refuses.
        job_id:    Run again with the same id after Unknown: it is the same job.
        cluster:   Directory of a running cluster. None: start masters and workers on this machine for this job.
        masters, workers, slots: Size of the cluster that is started. Each worker runs `slots` tasks at once. None:
                   the processors of this machine, divided by `workers`.
        queue:     One of the running cluster's queues, whose share of the slots the job gets.
        priority:  "very-high", "high", "normal", "low" or "very-low": among your own jobs.
        slots_max: Slots that the job may have at once. None: any number.
        settings:  {"section.key": value}; conf/local.toml lists all keys.

        Raises SpecError before anything starts, TaskError if the job failed, JobKilled if it was killed, and
        Unavailable or Unknown if no master answered in time.
        """
        # The only import from here back up to `run` and `client`, which import this module.
        from jobrunner.api.run import RunOptions, run_job

        options = RunOptions(
            masters=masters, workers=workers, slots=slots, cluster=cluster, settings=settings, queue=queue,
            priority=priority, slots_max=slots_max,
        )  # fmt: skip
        return run_job(
            self,
            options,
            input=input,
            output=output,
            reducers=reducers,
            params=params,
            if_exists=if_exists,
            job_id=job_id,
        )


def _check_later_step(step: Step, number: int) -> None:
    if takes_blocks(step.map):
        name = type(step.map).__name__
        raise SpecError(f"steps: step {number} has {name}, which reads text, allowed: in step 1 only")
    if isinstance(step.partition, TotalOrder):
        reason = "it needs a sample of the job's input; with one reducer (--reducers 1) the output is in order"
        raise SpecError(f"steps: step {number} has partition=TotalOrder(), allowed: in step 1 only: {reason}")


def _can_reduce(value: Any) -> bool:
    return callable(value) or type(value).__module__ == "jobrunner.functions.reducers"


def _wrong(key: str, found: object, allowed: str) -> SpecError:
    return SpecError(f"{key}: found {found!r}, allowed: {allowed}")
