"""The construction of a stage graph. Every front end uses this builder, which is internal.

    builder = GraphBuilder()
    orders = builder.read("orders", "orders/", by_customer, format="jsonl")
    customers = builder.read("customers", "customers.csv", by_id, format="csv")
    builder.write(builder.reduce("join", join, orders, customers))
    job_from_graph(builder.build()).run(output="joined")

A stage stores its output in a single form: partitioned for one reduce stage, unpartitioned for one-to-one and broadcast
edges, or as part files. Where a stage would need several forms, the builder stores it unpartitioned and inserts map
stages that copy it. Every function still runs only once on each record. A stage that stores record batches partitions
them itself and is never copied, so all its consumers must expect the same number of partitions.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from jobrunner.data.formats.inputs import InputFormat
from jobrunner.data.formats.lazy_imports import pa, row_values
from jobrunner.data.formats.outputs import OutputFormat
from jobrunner.data.formats.provenance import Provenance
from jobrunner.data.formats.registry import input_format, output_format
from jobrunner.engine.functions.aggregate import is_fold
from jobrunner.engine.functions.rate_limit import CallLimits
from jobrunner.engine.functions.reducers import CountDistinct, is_built_in_reducer
from jobrunner.engine.functions.total_order import TotalOrder
from jobrunner.engine.functions.traits import traits_of
from jobrunner.engine.functions.user_function import combiner_of, forward, function_name
from jobrunner.engine.graph.limits import StepResources
from jobrunner.engine.graph.load import ChosenInput
from jobrunner.engine.graph.stages import JobGraph, Source, Stage, StageFunctions
from jobrunner.engine.shuffle.repartition import KeySampler, RowForwarder, merge_samples
from jobrunner.protocol.values import MAIN_OUTPUT
from jobrunner.support.errors import SpecError
from jobrunner.support.spec.plan_values import BadRecordPolicy

if TYPE_CHECKING:
    from jobrunner.protocol.run_options import Urls

# An inserted stage is named after the stage that it serves. That name is shortened to leave room for a suffix.
_COPIED_CHARS_MAX = 27
_SAMPLED_CHARS_MAX = 22

_Stages = dict[str, Stage]  # By name, in topological order.


class GraphBuilder:
    """A stage graph under construction. Methods that add a stage return its name, by which later stages refer to it.

    Stages exchange (key, value) pairs, or record batches that one function partitions (`gives="partitioned"`) and the
    next reads unchanged (`takes="stored"`). `broadcasts` are stages that every task reads in full (`Task.broadcasts`).
    `status` shows a stage's `label`, which defaults to the name of its function. All methods raise SpecError for
    invalid arguments.
    """

    def __init__(self) -> None:
        self._stages: _Stages = {}
        self._writes: list[tuple[str, str]] = []  # Pairs of stage and output.
        self._formats: dict[str, OutputFormat] = {}  # By output.
        self._schemas: dict[str, str] = {}  # By output, serialized. "" if it is unknown.

    def add(self, stage: Stage) -> str:
        """Add a stage. `read`, `map` and `reduce` are shortcuts for the common cases."""
        if stage.name in self._stages or stage.is_inserted:
            raise SpecError(f"a stage needs a new name without a dot, not {stage.name!r}")
        if not stage.sources and not stage.parents:
            raise SpecError(f"stage {stage.name} needs a source or at least one parent")
        self._check_known(f"stage {stage.name}", [*stage.parents, *stage.broadcasts])
        self._check_kinds(stage)
        assert not (stage.functions.maps and self._stages), "only the first stage may have one map function per source"
        self._stages[stage.name] = stage
        return stage.name

    def read(
        self,
        name: str,
        urls: "Urls",
        map: Callable[..., Any],
        *,
        format: InputFormat | str = "text",
        incremental: ChosenInput | None = None,
        on_error: BadRecordPolicy | None = None,
        # Only data quality checks read this source.
        is_for_checks: bool = False,
        origin: Provenance | None = None,
        shares_splits_with: str = "",
        broadcasts: Sequence[str] = (),
        label: str = "",
    ) -> str:
        """Add a stage that applies `map` to the records of files, with one task for each split."""
        source = Source(
            urls,
            input_format(format),
            map,
            incremental=incremental,
            on_error=on_error,
            is_for_checks=is_for_checks,
            origin=origin,
            shares_splits_with=shares_splits_with,
        )
        label = label or label_of(map)
        return self.add(Stage(name, StageFunctions(map), sources=(source,), broadcasts=tuple(broadcasts), label=label))

    def map(
        self, name: str, map: Callable[..., Any], *parents: str, broadcasts: Sequence[str] = (), label: str = ""
    ) -> str:
        """Add a stage whose task N applies `map` to the pairs of task N of each parent, parent by parent.

        The pairs of each parent task arrive in key order. All parents must have the same number of tasks.
        """
        label = label or label_of(map)
        return self.add(Stage(name, StageFunctions(map), parents=parents, broadcasts=tuple(broadcasts), label=label))

    def reduce(
        self,
        name: str,
        reduce: object,
        *parents: str,
        combine: object = None,
        partition: Callable[..., int] | TotalOrder | None = None,
        sort_values: bool = False,
        tasks: int = 0,
        # The submitter samples the input to choose the key ranges of TotalOrder().
        samples_input: bool = False,
        # The parents have partitioned by range, so rows must stay in their task.
        keeps_order: bool = False,
        is_spread: bool = False,
        input_bytes: int = 0,
        reads_headers: bool = False,
        may_coalesce: bool = False,
        # The join sides that may be split, as positions in `parents`.
        sides: tuple[tuple[int, ...], ...] = (),
        broadcasts: Sequence[str] = (),
        label: str = "",
        limits: CallLimits | None = None,
    ) -> str:
        """Add a stage that shuffles the pairs of all parents with one partitioner and reduces each key.

        A key's values are ordered by parent, then by the task that emitted them. `combine`, `partition` and
        `sort_values` are as in Step, and the other options are fields of `Stage`. `samples_input` requires a single
        parent that reads all of the job's input with one format and function.
        """
        is_sorted = isinstance(partition, TotalOrder)
        if reduce is None:
            raise SpecError(f"stage {name} needs a reduce function")
        if tasks < 0 or (tasks and is_sorted):
            raise SpecError(f"stage {name} cannot have tasks={tasks}: it must be positive, and unset with TotalOrder()")

        if isinstance(partition, TotalOrder):
            partition = None
        stage = Stage(
            name,
            StageFunctions(reduce=reduce, combine=combine, partition=partition, limits=limits),
            parents=parents,
            broadcasts=tuple(broadcasts),
            sort_values=sort_values,
            tasks=tasks,
            is_sorted=is_sorted,
            samples_input=is_sorted and samples_input,
            keeps_order=keeps_order,
            is_spread=is_spread,
            input_bytes=input_bytes,
            reads_headers=reads_headers,
            may_coalesce=may_coalesce and not tasks,
            sides=sides,
            label=label or label_of(reduce),
        )
        return self.add(stage)

    def request(self, stage: str, resources: tuple[StepResources, ...]) -> None:
        """Override the run's resource request for the tasks of one stage."""
        self._stages[stage] = replace(self._stages[stage], resources=resources)

    def prefer_tasks(self, stage: str, tasks: int) -> None:
        """Set the `useful_tasks` of a stage, and of the stages that decide its number of tasks."""
        current = self._stages[stage]
        self._stages[stage] = replace(current, useful_tasks=max(tasks, current.useful_tasks))
        for parent in () if current.is_reduce else current.parents:
            self.prefer_tasks(parent, tasks)

    def write(
        self,
        stage: str,
        output: str = MAIN_OUTPUT,
        format: OutputFormat | str = "text",
        *,
        schema: "pa.Schema | None" = None,
    ) -> None:
        """Write the results of a stage to an output. Several stages may write the same output, in the same format.

        With `schema`, the stage must yield record batches of exactly that schema. If all stages of the output have the
        same one, the planner checks that the format can store it, and tasks write their batches as they arrive.
        """
        self._check_known(f"output {output}", [stage])
        if self._stages[stage].stores_batches:
            raise SpecError(f"stage {stage} cannot write the output {output!r}, because its batches are shuffled")
        resolved = output_format(format)
        earlier = self._formats.setdefault(output, resolved)
        if not output or (earlier is not resolved and earlier != resolved):
            raise SpecError(f"cannot write {resolved} to the output {output!r}: each needs a name and a single format")
        self._writes.append((stage, output))
        encoded = ""
        if schema is not None:
            encoded = row_values.encode_arrow_schema(row_values.output_schema(schema))
        if self._schemas.setdefault(output, encoded) != encoded:
            self._schemas[output] = ""

    def build(self, *, settings: Mapping[str, object] | None = None, expects_pairs: bool = False) -> JobGraph:
        """Return the graph, with the stages that its shuffles need. For the arguments, see JobGraph."""
        if MAIN_OUTPUT not in self._formats:
            raise SpecError(f"no stage writes the output {MAIN_OUTPUT!r}")
        stages = _with_sampling(self._connected_stages())
        outputs = {stage.output: self._formats[stage.output] for stage in stages if stage.output}
        schemas = {output: schema for output, schema in self._schemas.items() if schema}
        return JobGraph(
            stages=stages, outputs=outputs, schemas=schemas, expects_pairs=expects_pairs, settings=settings or {}
        )

    def _connected_stages(self) -> Iterable[Stage]:
        """Return the stages, with copy stages inserted so that each stores its output in only one form."""
        uses = Counter(name for name, _ in self._writes)
        for stage in self._stages.values():
            uses.update((*stage.parents, *stage.broadcasts))
        stages: _Stages = {}
        for stage in self._stages.values():
            if traits_of(stage.function).gives == "batches" and uses[stage.name] > 1:
                raise SpecError(f"stage {stage.name} yields output batches, so it can be passed to write() only once")
            if stage.is_reduce and traits_of(stage.function).takes != "stored":
                parents = tuple(_connect(stages, parent, stage, is_shared=uses[parent] > 1) for parent in stage.parents)
                stage = replace(stage, parents=parents)
            stages[stage.name] = stage
        for name, output in self._writes:
            if uses[name] > 1:
                name = _add_copy(stages, name, forward)
            stages[name] = replace(stages[name], output=output)
        return stages.values()

    def _check_kinds(self, stage: Stage) -> None:
        """Raise SpecError unless a stage accepts the form of data that its parents produce."""
        takes = traits_of(stage.function).takes
        if takes == "stored":
            functions = stage.functions
            if stage.sources or stage.is_sorted or stage.sort_values or functions.combine or functions.partition:
                raise SpecError(f"stage {stage.name} takes stored batches, so it cannot read, sort or combine pairs")
        for name in (*stage.parents, *stage.broadcasts):
            parent = self._stages[name]
            gives = traits_of(parent.function).gives
            if gives == "batches" or (name in stage.parents and parent.stores_batches != (takes == "stored")):
                raise SpecError(f"stage {stage.name} takes {takes!r}, so it cannot read {name}, which gives {gives!r}")

    def _check_known(self, reader: str, names: Sequence[str]) -> None:
        for name in names:
            if name not in self._stages:
                raise SpecError(f"{reader} reads the unknown stage {name!r}; the stages are {list(self._stages)}")


def label_of(*functions: object) -> str:
    """Return the names under which `status` shows the functions of a stage. None is skipped."""
    names = []
    for function in functions:
        if is_built_in_reducer(function):
            names.append(repr(function))
        elif function is not None:
            names.append(function_name(function))
    return ", ".join(dict.fromkeys(names))


def _connect(stages: _Stages, parent: str, reduce: Stage, *, is_shared: bool) -> str:
    """Make a parent, or a copy of it, combine and partition its pairs for `reduce`. Return that stage's name."""
    shuffle = reduce.functions
    combines = combiner_of(shuffle) is not None
    if stages[parent].is_reduce and reduce.is_sorted and not combines and not is_shared:
        # The stages that `_add_sampling` inserts do the partitioning.
        return parent
    if stages[parent].is_reduce or is_shared:
        # A combiner needs Python pairs. Without one, RowForwarder copies the pairs in their encoded form.
        parent = _add_copy(stages, parent, forward if combines else RowForwarder())
    mapper = stages[parent]
    functions = replace(mapper.functions, reduce=shuffle.reduce, combine=shuffle.combine, partition=shuffle.partition)
    stages[parent] = replace(mapper, functions=functions, sort_values=reduce.sort_values)
    return parent


def _add_copy(stages: _Stages, parent: str, function: Callable[..., Any]) -> str:
    """Add a stage that forwards the pairs of another one unchanged, and return its name."""
    name = f"{parent[:_COPIED_CHARS_MAX]}.{len(stages)}"
    stages[name] = Stage(name, StageFunctions(function), parents=(parent,), label="repartitioning")
    return name


def _with_sampling(stages: Iterable[Stage]) -> tuple[Stage, ...]:
    """Insert the stages that choose key ranges before each sorted stage, unless the submitter chooses them."""
    result: list[Stage] = []
    for stage in stages:
        if stage.is_sorted and not stage.samples_input:
            _add_sampling(result, stage)
        else:
            result.append(stage)
    return tuple(result)


def _add_sampling(stages: list[Stage], reduce: Stage) -> None:
    """Append the stages that partition the input of `reduce` by range, then `reduce`. See shuffle/repartition.py."""
    reducer = reduce.functions.reduce
    prefix = reduce.name[:_SAMPLED_CHARS_MAX]
    suffixes = [""]
    if len(reduce.parents) > 1:
        suffixes = [str(position + 1) for position in range(len(reduce.parents))]
    samples = tuple(f"{prefix}.sample{suffix}" for suffix in suffixes)
    ranges = tuple(f"{prefix}.ranges{suffix}" for suffix in suffixes)
    range_bounds = f"{prefix}.bounds"

    sampling = StageFunctions(KeySampler(is_composite=isinstance(reducer, CountDistinct)), reduce=merge_samples)
    for parent, name in zip(reduce.parents, samples, strict=True):
        stages.append(Stage(name, sampling, parents=(parent,), label="a sample of the keys"))
    merging = StageFunctions(reduce=merge_samples)
    stages.append(Stage(range_bounds, merging, parents=samples, tasks=1, label="the choice of key ranges"))

    # The parents have already combined their pairs. Repeat that only for an aggregate, whose states can be merged.
    combine = None
    if is_fold(reduce.functions.combine):
        combine = reduce.functions.combine
    partitioning = StageFunctions(RowForwarder(by_range=True), reduce=reducer, combine=combine)
    for parent, name in zip(reduce.parents, ranges, strict=True):
        stage = Stage(
            name,
            partitioning,
            parents=(parent,),
            broadcasts=(range_bounds,),
            sort_values=reduce.sort_values,
            label="partitioning by range",
        )
        stages.append(stage)
    stages.append(replace(reduce, parents=ranges))
