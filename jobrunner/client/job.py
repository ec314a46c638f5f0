"""Job, Step and Input: immutable job definitions. Constructing them starts nothing and performs no I/O."""

import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from os import PathLike
from typing import TYPE_CHECKING, Any, Unpack, get_args

import msgspec
from msgspec import UNSET, UnsetType

from jobrunner.data.formats.inputs import InputFormat
from jobrunner.data.formats.outputs import OutputFormat, TransactionalFormat, merge_rule_of, part_sink, row_policy_of
from jobrunner.data.formats.registry import input_format, output_format
from jobrunner.data.formats.values.items import ITEMS_URL, Items
from jobrunner.engine.functions.aggregate import Aggregate, check_aggregate, is_fold
from jobrunner.engine.functions.rate_limit import CallLimits
from jobrunner.engine.functions.reducers import Count, First, Identity, Max, Min, Sum, is_built_in_reducer
from jobrunner.engine.functions.total_order import TotalOrder
from jobrunner.engine.functions.traits import is_async, is_batch, is_fused, is_stage_function
from jobrunner.engine.functions.user_function import check_constructor
from jobrunner.engine.graph.builder import GraphBuilder, label_of
from jobrunner.engine.graph.limits import (
    check_call_limits,
    check_timeout,
    read_expensive,
    read_resource_request,
    read_retry_delay,
)
from jobrunner.engine.graph.load import ChosenInput
from jobrunner.engine.graph.stages import (
    ROLES,
    JobDefinition,
    JobGraph,
    Source,
    Stage,
    StageFunctions,
    graph_of,
)
from jobrunner.engine.shipping.variables import check_env
from jobrunner.protocol.default_options import configured_options, with_defaults
from jobrunner.protocol.run_options import RunOptions, TaskOptions, Urls, declared, select_options
from jobrunner.protocol.values import BAD_RECORDS_NAME, MAIN_OUTPUT, OUTPUT_NAME, OUTPUT_NAME_RULE
from jobrunner.support.errors import SpecError
from jobrunner.support.public_calls import public_call
from jobrunner.support.spec.error_policy import error_policy, refuse_policy
from jobrunner.support.spec.plan_values import BadRecordPolicy, OnChanged

if TYPE_CHECKING:
    from jobrunner.client.remote.handle import JobResult


@dataclass(frozen=True, slots=True, kw_only=True)
class Step:
    """A map followed by an optional reduce. Chain steps with `Job(steps=[Step(...), Step(...)])`.

    Each function may also be a callable object, or a class with `setup`, `__call__` and `close` methods, all three of
    which may yield pairs. Its `setup_slot` method runs once in each process, and the attributes that it assigns are set
    on the object of every task, until `close_slot` releases them. `map` may be async; its results keep
    the order of the input.

    The job's last function may yield rows instead of pairs: dicts, dataclasses or pydantic models.

    Args:
        map: `map(record)` yields (key, value) pairs, or returns a list of pairs or None.
        reduce: `reduce(key, values)` yields output pairs; `values` is a single-pass iterator. May also be a built-in
            reducer: Sum(), Count(), Min(), Max(), Mean(), Std(), CountDistinct(), TopK(n), First(), Collect(),
            Identity().
        combine: Like `reduce`, but applied to one map task's output before the shuffle. May run zero or more times.
        partition: `partition(key, reducers)` returns the zero-based index of the key's reducer. Pass TotalOrder() to
            sort the output across all parts.
        sort_values: Pass each key's values to `reduce` in sorted order. The values must have valid key types.
        concurrency: Calls of `map` that may be in flight in each task. Defaults to 16 if it is `async def`. Otherwise
            it defaults to 1, and concurrent calls run in threads.
        rate_limit: Calls of `map` per second, in all tasks together, including retries and speculative attempts.
        expensive: Calls of `map` and `reduce` are slow or paid for, and independent of each other. They get small
            tasks, which use all slots and of which a fault loses few.

    Raises:
        SpecError: An argument is invalid, or the arguments are incompatible.
    """

    map: Callable[..., Any]
    reduce: Any = None
    combine: Any = None
    partition: Callable[..., int] | TotalOrder | None = None
    sort_values: bool = False
    concurrency: int | None = None
    rate_limit: float | None = None
    expensive: bool = False

    def __post_init__(self) -> None:
        if not callable(self.map):
            raise _argument_error("map", self.map, "a function of one record")
        if is_batch(self.map) and is_stage_function(self.map):
            raise SpecError("a map function cannot have both @batch and @whole_split")

        for key, reducer in (("reduce", self.reduce), ("combine", self.combine)):
            if reducer is not None and not callable(reducer):
                raise _argument_error(key, reducer, "a function of key and values, a built-in reducer, or None")
        if self.partition is not None and not callable(self.partition) and not isinstance(self.partition, TotalOrder):
            allowed = "a function of key and number of reducers, TotalOrder(), or None"
            raise _argument_error("partition", self.partition, allowed)
        for key in ("reduce", "combine", "partition"):
            if is_async(getattr(self, key)):
                raise SpecError(f"{key}= cannot be an async function; only map= can, so add a Step that maps the pairs")
        for role in ROLES:
            check_constructor(getattr(self, role), role)

        self._check_aggregates()
        if self.reduce is None:
            for key, value in (("combine", self.combine), ("partition", self.partition)):
                if value is not None:
                    raise SpecError(f"{key}= needs a reduce function")
            if self.sort_values:
                raise SpecError("sort_values=True needs a reduce function")

    def _check_aggregates(self) -> None:
        """Reject combinations that would pass one reducer's partial results to a different function as values."""
        for keyword, reducer in (("reduce", self.reduce), ("combine", self.combine)):
            if isinstance(reducer, type) and issubclass(reducer, Aggregate):
                raise SpecError(f"{keyword}= needs an instance of the aggregate; write {reducer.__name__}()")
            if isinstance(reducer, Aggregate):
                check_aggregate(reducer)
                reducer.check_in_job(keyword)

        if self.sort_values and is_fold(self.reduce):
            raise SpecError(
                f"sort_values=True cannot be used with {self.reduce}, whose values have no order; "
                "use a reduce function or Collect()"
            )
        if is_fold(self.combine) and repr(self.combine) != repr(self.reduce):
            if not isinstance(self.combine, Sum | Count | Min | Max | First):
                allowed = "a function, Sum(), Count(), Min(), Max() or First()"
                raise SpecError(f"if it differs from reduce=, combine= must be {allowed}, not {self.combine}")
            if self.sort_values:
                raise SpecError(f"with sort_values=True, combine= must be a function, not {self.combine}")


@dataclass(frozen=True, slots=True)
class Input:
    """A fixed job input with its own format and map function, such as `Input("users.csv", Csv(), map=users)`.

    Args:
        urls: Files, globs, directories or URLs, as for the `input` of `Job.run`.
        format: Input format, as for the `input_format` of Job.
        map: Map function for these files. Defaults to the job's.
        incremental: Read only the files, or a table's rows, that no earlier job has loaded into the output table.
        on_changed: With `incremental`, "fail" refuses changed input, "skip" ignores it, and "load" takes it as new.
        on_error: What happens to a record that cannot be parsed: "fail", "skip" or "keep", as in `read_text`.

    Raises:
        SpecError: An argument is invalid, or the arguments are incompatible.
    """

    urls: Urls
    format: InputFormat | str = "text"
    map: Callable[..., Any] | None = None
    incremental: bool = field(default=False, kw_only=True)
    on_changed: OnChanged = field(default="fail", kw_only=True)
    on_error: BadRecordPolicy | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        if self.on_error not in (None, *get_args(BadRecordPolicy)):
            raise _argument_error("on_error", self.on_error, "'fail', 'skip' or 'keep'")
        if not isinstance(self.incremental, bool):
            raise _argument_error("incremental", self.incremental, "True or False")
        if self.on_changed not in get_args(OnChanged):
            raise _argument_error("on_changed", self.on_changed, "'fail', 'skip', 'load' or 'replace'")
        check_constructor(self.map, "map")
        if self.on_changed != "fail" and not self.incremental:
            raise SpecError("on_changed= needs incremental=True")

    @classmethod
    def from_items(cls, items: Iterable[object], map: Callable[..., Any] | None = None) -> "Input":
        """Return an input whose records are the picklable `items`. `map` defaults to the job's. Raises SpecError."""
        return cls(ITEMS_URL, Items(items), map)


def _calling_module() -> str:
    """Return the name of the module that is constructing a Job, or "" for code run by `exec`."""
    frame = sys._getframe(1)
    while frame.f_back is not None and str(frame.f_globals.get("__name__")).startswith(("jobrunner.", "dataclasses")):
        frame = frame.f_back
    name = str(frame.f_globals.get("__name__"))
    if getattr(sys.modules.get(name), "__dict__", None) is frame.f_globals:
        return name
    return ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Job(JobDefinition):
    r"""A job definition: a map and a reduce function, or several steps. Constructing a Job does not start it.

    An argument that is left `UNSET` takes its value from `configure`, if it is set there.

    Args:
        map: `map(record)` yields (key, value) pairs, or rows if it is the last function. `Step` has the details of this
            argument and the next four.
        reduce: `reduce(key, values)` yields pairs or rows. May also be an `Aggregate`, such as Sum().
        combine: Like `reduce`, but applied to each map task's output before the shuffle.
        partition: `partition(key, reducers)` returns the index of the key's reducer. TotalOrder() sorts the output.
        sort_values: Pass each key's values to `reduce` in sorted order.
        name: Name shown by `jobrunner jobs`. Defaults to the name of the job file or the map function.
        input_format: With "text", `map` receives each line as a str; with "csv", "jsonl", "parquet", "avro", "orc",
            "arrow" or "warc", each record as a dict; with "files", each file as a File. See also Text, Csv, JsonLines,
            Parquet, Avro, Orc, Arrow, Warc and SequenceFile. For other data, subclass FileInputFormat or InputFormat.
        output_format: "text" (tab-separated key and value), "lines", "csv", "jsonl", "parquet", "arrow", "avro",
            "sequence", "hadoop", or an instance of a subclass of OutputFormat. If the last function yields rows instead
            of pairs, their fields become the columns of "parquet", "arrow", "avro", "csv" or "jsonl". See also
            Parquet(schema=..., partition_by=...). For tables, see Delta, Iceberg and Database.
        outputs: Further outputs by name, such as {"rejects": "jsonl"}, which functions write with `named_output`. Each
            is a subdirectory of the output, and the job's own result is then in `main/`.
        steps: A list of Step, instead of the functions above. Each later step maps the (key, value) pairs of the
            previous one; each of its tasks reads one part, in key order.
        inputs: A list of Input: fixed inputs, each with its own format or map function.
        files: Files to ship with the job. Tasks open "data/stop.txt" as "stop.txt"; "PATH#NAME" sets another name.
            Relative paths are resolved against the current directory or the job file's directory.
        archives: Like `files`, but each is extracted into a directory named after the archive.
        requirements: Path of a uv.lock, pylock.toml or requirements.txt, or a list of lines. Workers install them once.
        check_versions: Fail if a worker has a different version of an imported package (default). False only warns.
        depends_on: Files, directories, globs or URLs that the functions read through native code or other programs. A
            run with `resume` reuses no task after one of them has changed. They are not shipped. To resume
            tasks that ran a child program, it must be given, if only as [].
        env: Environment variables for the tasks: a list of names, whose values are read when the job is submitted, or
            a dict, in which None removes a variable. The values are treated as secrets.
        cpus: CPUs for each task. Defaults to one slot's share; a task that requests more occupies several slots.
        memory: Memory for each task, in bytes or as text such as "8GiB". Defaults to one slot's share.
        gpus: GPUs per task, or a fraction of one. CUDA_VISIBLE_DEVICES restricts each task to its own.
        on_error: Action when `map` raises for a record: "fail" fails the job, "skip" counts and skips the record, and
            "keep" also stores it, for `open_output(url, name="bad_records")`. The job still fails if every call fails,
            or more calls than `max_error_rate` allows (by default, the setting `input.bad_records_max`).
        retries: How many times a call of `map` that raises is repeated.
        retry_delay: Seconds before the first retry. Each further pause is twice as long, up to 60 s. Defaults to 1.
            A longer `Retry-After` in the exception's response is obeyed, up to 300 s.
        timeout: Time limit in seconds for each call of `map`, which then runs in a child process. A call that times
            out, or that crashes its process twice, is treated as if it had raised. Inline runs ignore it.
        reuse_processes: Allow one process to run several tasks of this job even if the functions keep state, such as a
            model in a `functools.cache`. The output must not depend on which tasks ran earlier in the process. A class
            with a `setup_slot` method implies this.
        concurrency: As in `Step`, for all async map functions, or for the job's only map function if none is async.
        rate_limit: Calls per second in the whole job, including retries and speculative attempts. It limits all async
            map functions together, or all map functions if none is async. A Step can set its own limit instead.
        expensive: As in `Step`, for all steps.

    Raises:
        SpecError: An argument is invalid, or the arguments are incompatible.

    Examples:
        >>> def words(line):
        ...     for word in line.split():
        ...         yield word, 1
        >>> job = jr.Job(map=words, reduce=jr.Sum())
        >>> sorted(job.run(items=["a b", "b"], output="counts").results())
        ['a\t1', 'b\t2']
    """

    map: Callable[..., Any] | None = None
    reduce: Any = None
    combine: Any = None
    name: str = ""
    partition: Callable[..., int] | TotalOrder | None = None
    sort_values: bool = False
    input_format: InputFormat | str = "text"
    output_format: OutputFormat | str = "text"
    outputs: Mapping[str, OutputFormat | str] = field(default_factory=dict, hash=False)
    steps: Sequence[Step] = ()
    inputs: Sequence[Input] = ()
    files: Sequence[str | PathLike[str]] | UnsetType = UNSET
    archives: Sequence[str | PathLike[str]] | UnsetType = UNSET
    requirements: str | PathLike[str] | Sequence[str] | UnsetType = UNSET
    check_versions: bool | UnsetType = UNSET
    depends_on: Sequence[str | PathLike[str]] | UnsetType = UNSET
    env: Sequence[str] | Mapping[str, str | None] | UnsetType = field(default=UNSET, repr=False, hash=False)
    on_error: BadRecordPolicy = "fail"
    retries: int = 0
    retry_delay: float | None = None
    timeout: float | None = None
    cpus: float | UnsetType | None = UNSET
    memory: int | str | UnsetType | None = UNSET
    gpus: float | UnsetType | None = UNSET
    reuse_processes: bool | UnsetType = UNSET
    concurrency: int | None = None
    rate_limit: float | None = None
    expensive: bool = False
    _graph: JobGraph = field(init=False, repr=False, compare=False)

    @public_call
    def __post_init__(self) -> None:
        options = {name: getattr(self, name) for name in declared(TaskOptions) if getattr(self, name) is not UNSET}
        resources = read_resource_request(
            options.pop("cpus", None), options.pop("memory", None), options.pop("gpus", None)
        )
        main_format = output_format(self.output_format)
        self._check_arguments(options)

        # The graph is built once, so a later change to one of these lists would have no effect.
        object.__setattr__(self, "inputs", tuple(self.inputs))
        object.__setattr__(self, "steps", tuple(self.steps))

        base_graph = self._build_stages(main_format)
        _check_dataset_options(base_graph, main_format)

        # The options are added here, even for datasets, so that `dataclasses.replace` can change them on any job.
        graph = msgspec.structs.replace(
            base_graph,
            outputs={**base_graph.outputs, MAIN_OUTPUT: main_format},
            named_outputs=self._named_outputs(taken=base_graph.outputs),
            name=self.name,
            on_error=self.on_error,
            retries=self.retries,
            timeout_s=float(self.timeout or 0),
            resources=resources,
            **options,
        )
        object.__setattr__(self, "_graph", graph)

    @public_call
    def run(self, **options: Unpack[RunOptions]) -> "JobResult":
        """Run the job to completion, as in `job.run(input="books/", output="counts")`.

        Args:
            **options: See `RunOptions`. `output` is required, and so is `input` or `items` unless the job has `inputs`.
                The job runs on this machine, unless `cluster` or `ray` is given.

        Returns:
            The result of the committed job.

        Raises:
            SpecError: The job, an option, the input or the output is invalid. The job has not started.
            TaskError: The job failed.
            JobKilled: The job was killed.
            ClusterUnavailable: No master responded in time.
            OutcomeUnknown: The job may or may not have been accepted. With `job_id`, a run is always safe to repeat.
        """
        # Workers import Job too, and do not need the client.
        from jobrunner.client.launch.from_python import run_from_python

        options = with_defaults(RunOptions, options)
        return run_from_python(self._with_defaults(), options)

    def _with_output_format(self, format: OutputFormat) -> "Job":
        return changed_job(self, output_format=format)

    def _with_defaults(self) -> "Job":
        configured = select_options(TaskOptions, configured_options())
        changes = {name: value for name, value in configured.items() if getattr(self, name) is UNSET}
        return changed_job(self, **changes)

    # --- the stages --------------------------------------------------------------------------------------------------

    def _step_from_arguments(self) -> Step:
        function = self.map
        if function is None and self.inputs and all(job_input.map is not None for job_input in self.inputs):
            function = self.inputs[0].map
        if function is None:
            raise SpecError("a job needs map=, a function of one record")
        return Step(
            map=function,
            reduce=self.reduce,
            combine=self.combine,
            partition=self.partition,
            sort_values=self.sort_values,
        )

    def _sources(self, first_step: Step) -> tuple[Source, ...]:
        """Return the `inputs` with their formats and map functions resolved, or one source without URLs."""
        if not self.inputs:
            return (_source((), self.input_format, first_step.map),)
        sources = []
        for job_input in self.inputs:
            step = first_step
            if job_input.map is not None:
                # This validates the function against the rest of the step.
                step = replace(first_step, map=job_input.map)
            source = _source(job_input.urls, job_input.format, step.map)
            if job_input.incremental:
                source = msgspec.structs.replace(source, incremental=ChosenInput(job_input.on_changed))
            sources.append(msgspec.structs.replace(source, on_error=job_input.on_error))
        return tuple(sources)

    def _build_stages(self, main_format: OutputFormat) -> JobGraph:
        """Return a graph with a map stage for each step, followed by a reduce stage if the step has a reduce."""
        steps = self.steps or [self._step_from_arguments()]
        sources = self._sources(steps[0])

        # The first step has a map function for each source.
        maps = [[source.map for source in sources], *([step.map] for step in steps[1:])]
        all_maps = [function for functions in maps for function in functions]
        self._check_maps(all_maps)
        self._check_steps(steps, maps, main_format)
        has_async = any(map(is_async, all_maps))

        builder = GraphBuilder()
        parents: tuple[str, ...] = ()
        for number, (step, step_maps) in enumerate(zip(steps, maps, strict=True), 1):
            prefix = f"{number}-" if len(steps) > 1 else ""
            limits = self._limits_of(step, number, step_maps, has_async=has_async)
            is_expensive = limits is not None and limits.is_expensive
            if all(function is step_maps[0] for function in step_maps):
                functions = StageFunctions(step_maps[0], limits=limits)
            else:
                functions = StageFunctions(step.map, maps=tuple(step_maps), limits=limits)

            label = label_of(*step_maps, step.combine)
            last_stage = builder.add(Stage(f"{prefix}map", functions, sources=sources, parents=parents, label=label))
            if step.reduce is not None:
                has_one_reader = bool(sources) and all(sources[0].has_same_reader(other) for other in sources[1:])
                has_expensive_reduce = is_expensive and not is_built_in_reducer(step.reduce)
                last_stage = builder.reduce(
                    f"{prefix}reduce",
                    step.reduce,
                    last_stage,
                    combine=step.combine,
                    partition=step.partition,
                    sort_values=step.sort_values,
                    may_coalesce=step.partition is None,
                    # A sample in the submitter would make some of the calls twice.
                    samples_input=has_one_reader and not is_expensive,
                    limits=CallLimits(is_expensive=True) if has_expensive_reduce else None,
                )

            sources = ()
            parents = (last_stage,)

        builder.write(last_stage, format=main_format)
        return msgspec.structs.replace(builder.build(expects_pairs=True), module=_calling_module())

    def _limits_of(self, step: Step, number: int, maps: Sequence[object], *, has_async: bool) -> CallLimits | None:
        """Return the limits on the `maps` of a step, or None if it has none. Steps are numbered from 1."""
        if step.concurrency:
            are_blocking = not any(map(is_async, maps))
        else:
            are_blocking = not has_async

        concurrency = step.concurrency or self.concurrency or 0
        if self.timeout:
            for function in maps:
                check_timeout(function, concurrency=concurrency if are_blocking or is_async(function) else 1)

        limits = CallLimits(
            concurrency=concurrency,
            in_threads=are_blocking and concurrency > 1,
            retry_delay_s=read_retry_delay(self.retry_delay, retries=self.retries),
            is_expensive=read_expensive(step.expensive) | read_expensive(self.expensive),
        )

        if step.rate_limit is not None:
            return msgspec.structs.replace(limits, rate=float(step.rate_limit), group=number)
        if self.rate_limit is not None:
            return msgspec.structs.replace(limits, rate=float(self.rate_limit), is_async_only=has_async)
        if limits == CallLimits():
            return None
        return limits

    def _named_outputs(self, taken: Mapping[str, OutputFormat]) -> dict[str, OutputFormat]:
        """Return the `outputs` with their formats resolved. Raises SpecError."""
        if not isinstance(self.outputs, Mapping):
            raise _argument_error("outputs", self.outputs, 'a dict of names and formats, such as {"rejects": "jsonl"}')
        formats = {name: output_format(format) for name, format in self.outputs.items()}
        for name, format in formats.items():
            if not isinstance(name, str) or not OUTPUT_NAME.fullmatch(name) or name in (*taken, BAD_RECORDS_NAME):
                raise SpecError(
                    f"outputs= cannot have the name {name!r}; "
                    f"a name consists of {OUTPUT_NAME_RULE}, and {MAIN_OUTPUT!r} and {BAD_RECORDS_NAME!r} are reserved"
                )
            if not part_sink(format).writes_rows():
                raise SpecError(
                    f"the output {name!r} has the format {type(format).__name__}, which writes only pairs; "
                    'use a format for rows, such as "jsonl" or "parquet"'
                )
        return formats

    # --- validation --------------------------------------------------------------------------------------------------

    def _check_arguments(self, options: Mapping[str, Any]) -> None:
        if not all(isinstance(job_input, Input) for job_input in self.inputs):
            raise _argument_error("inputs", self.inputs, "a list of Input(...)")
        is_graph = isinstance(self, GraphJob)
        if (self.inputs or is_graph) and self.input_format != "text":
            raise SpecError("input_format= cannot be combined with inputs=; give the format in each Input(..., format)")
        has_functions = self.sort_values or any(getattr(self, role) is not None for role in ROLES)
        if (self.steps or is_graph) and has_functions:
            raise SpecError("steps= cannot be combined with map=, reduce=, combine=, partition= or sort_values=")
        if not all(isinstance(step, Step) for step in self.steps):
            raise _argument_error("steps", self.steps, "a list of Step(...)")
        for key in ("files", "archives", "depends_on"):
            paths = options.get(key, ())
            if isinstance(paths, str | bytes | PathLike) or not all(isinstance(path, str | PathLike) for path in paths):
                raise _argument_error(key, paths, "a list of paths")
        check_env(options.get("env", ()))

    def _check_maps(self, maps: Sequence[object]) -> None:
        check_call_limits(self.concurrency, self.rate_limit, maps)
        policy = error_policy(self.on_error, self.retries, self.timeout)
        if any(is_batch(function) or is_stage_function(function) for function in maps):
            refuse_policy(policy, "with a map function that takes many records at once")

    def _check_steps(self, steps: Sequence[Step], maps: Sequence[Sequence[object]], main_format: OutputFormat) -> None:
        for step, step_maps in zip(steps, maps, strict=True):
            check_call_limits(step.concurrency, step.rate_limit, step_maps)
            if step.rate_limit is not None and self.rate_limit is not None:
                raise SpecError("rate_limit= is given for both the job and a step; remove one of them")
        last_reduce = steps[-1].reduce
        reason = part_sink(main_format).rows_only_reason()
        if reason and (is_fold(last_reduce) or isinstance(last_reduce, Identity)):
            fix = "a reduce function that yields rows, or a further step whose map turns each pair into a row"
            raise SpecError(f"reduce={last_reduce} gives (key, value) pairs, but {reason}; use {fix}")


@dataclass(frozen=True, slots=True, kw_only=True)
class GraphJob(Job):
    """A job whose stages come from a dataset, a Hadoop Streaming command or an mrjob script."""

    given_graph: JobGraph = field(repr=False)

    def _build_stages(self, main_format: OutputFormat) -> JobGraph:
        """Return the given stages, and reject the arguments that only steps can have."""
        if self.steps:
            raise SpecError("steps= cannot be used for a dataset, which has its own stages")
        if self.inputs:
            raise SpecError("inputs= cannot be used for a dataset, which reads its own sources")
        maps = [stage.functions.map for stage in self.given_graph.stages if not stage.is_reduce]
        if not any(map(is_fused, maps)):
            # Not a dataset, but a streaming or mrjob job with @whole_split maps.
            self._check_maps(maps)
        for name in ("concurrency", "rate_limit", "retry_delay"):
            if getattr(self, name) is not None:
                raise SpecError(
                    f"{name}= cannot be used for a whole dataset; pass it to one call, as in map(fn, {name}=10)"
                )
        if self.expensive:
            raise SpecError(
                "expensive= cannot be used for a whole dataset; pass it to one call, as in map(fn, expensive=True)"
            )
        if any(map(is_fused, maps)):
            fix = "pass it to one call of map(), flat_map() or filter()"
            refuse_policy(error_policy(self.on_error, self.retries, self.timeout), f"for a whole dataset; {fix}")
        return self.given_graph


def job_from_graph(graph: JobGraph, *, module: str | None = None, **arguments: Any) -> Job:
    """Return a job with these stages, and with further `arguments` of Job. Raises SpecError.

    `module` defines the job, so workers import it first. It defaults to the caller's module.
    """
    if module is None:
        module = _calling_module()
    graph = msgspec.structs.replace(graph, module=module)
    return GraphJob(given_graph=graph, output_format=graph.output_format, **arguments)


def changed_job(job: Job, **changes: Any) -> Job:
    """Return a copy of a job with changed arguments, keeping its defining module. Raises SpecError."""
    if not changes:
        return job
    changed = replace(job, **changes)
    object.__setattr__(changed, "_graph", msgspec.structs.replace(graph_of(changed), module=graph_of(job).module))
    return changed


def _check_dataset_options(graph: JobGraph, format: OutputFormat) -> None:
    # Only a dataset has a summary, and it may use the options below.
    if graph.description.summary or not isinstance(format, TransactionalFormat):
        return

    refuse_policy(row_policy_of(format), "in the output_format of a Job; use a dataset's write_delta or write_iceberg")
    if merge_rule_of(format) is None:
        return
    fix = f'write jr.read_json(...).flat_map(function).to_job(jr.{type(format).__name__}(mode="merge", on=...))'
    raise SpecError(f'only a dataset can be written with mode="merge"; {fix}')


def _source(urls: Urls, format: InputFormat | str, function: Callable[..., Any]) -> Source:
    if isinstance(format, str):
        return Source(urls, input_format(format), function, format_name=format)
    return Source(urls, input_format(format), function)


def _argument_error(key: str, value: object, expected: str) -> SpecError:
    return SpecError(f"{key}= must be {expected}, not {value!r}")
