"""Builder for jobs whose stages form a DAG. It is internal: front ends such as datasets compile to it.

    graph = GraphBuilder()
    orders = graph.read("orders", "orders/", by_customer, format="jsonl")
    customers = graph.read("customers", "customers.csv", by_id, format="csv")
    graph.write(graph.reduce("join", join, orders, customers))
    graph.build().run(output="joined")

The result is an ordinary Job. It has one Step for each map stage, and a description of how the stages connect.

A stage stores its output in a single form: partitioned for one reduce stage, unpartitioned for one-to-one and broadcast
edges, or as part files. Where a stage would need several forms, the builder stores it unpartitioned and inserts map
stages that copy it. Every function still runs only once on each record.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import msgspec

from jobrunner.api.job import Job
from jobrunner.errors import SpecError
from jobrunner.formats.registry import output_format
from jobrunner.functions.total_order import TotalOrder
from jobrunner.functions.user_function import combiner_of, forward
from jobrunner.graph.definition import Input, Step, label_of, reduce_node
from jobrunner.protocol.run_options import Urls
from jobrunner.protocol.values import MAIN_OUTPUT
from jobrunner.shuffle.repartition import ForwardRows
from jobrunner.spec.job import StageNode

_OF_REDUCE = ("reduce", "combine", "partition", "sort_values")


class _Stage(msgspec.Struct, frozen=True):
    """A stage as declared by the front end. The `step` of a reduce stage has a placeholder as its map function."""

    step: Step
    parents: tuple[str, ...]
    broadcasts: tuple[str, ...]
    source: Input | None = None
    tasks: int = 0
    label: str = ""


class GraphBuilder:
    """A stage graph under construction. Methods that add a stage return its name, by which later stages refer to it.

    Stages exchange (key, value) pairs. A function reads each stage in its `broadcasts` with
    `jobrunner.functions.context.broadcast(name)`. All methods raise SpecError for invalid arguments.
    """

    def __init__(self) -> None:
        self._stages: dict[str, _Stage] = {}
        self._writes: list[tuple[str, str]] = []  # Pairs of stage and output.
        self._formats: dict[str, Any] = {}  # By output.

    def read(
        self, name: str, urls: Urls, map: Callable[..., Any], *, format: Any = "text", broadcasts: Sequence[str] = ()
    ) -> str:
        """Add a stage that applies `map` to the records of files, with one task for each split."""
        return self._add(name, _Stage(Step(map=map), (), tuple(broadcasts), Input(urls, format, map)))

    def map(self, name: str, map: Callable[..., Any], *parents: str, broadcasts: Sequence[str] = ()) -> str:
        """Add a stage whose task N applies `map` to the pairs of task N of each parent, parent by parent.

        The pairs of each parent task arrive in key order. All parents must have the same number of tasks.
        """
        return self._add(name, _Stage(Step(map=map), parents, tuple(broadcasts)))

    def reduce(
        self, name: str, reduce: Any, *parents: str, broadcasts: Sequence[str] = (), tasks: int = 0, **options: Any
    ) -> str:
        """Add a stage that shuffles the pairs of all parents with one partitioner and reduces each key.

        A key's values are ordered by parent, then by the task that emitted them. `options` are `combine`, `partition`
        and `sort_values`, as in Step. `tasks` defaults to the job's number of reducers.
        """
        step = Step(map=forward, reduce=reduce, **options)
        if reduce is None or tasks < 0 or (tasks and isinstance(step.partition, TotalOrder)):
            allowed = "a reduce function, and a positive number of tasks only without TotalOrder()"
            raise SpecError(f"stage {name}: found reduce={reduce!r} and tasks={tasks}, allowed: {allowed}")
        return self._add(name, _Stage(step, parents, tuple(broadcasts), tasks=tasks))

    def describe(self, stage: str, label: str) -> None:
        """Set the text that `status` shows for a stage, instead of the name of its function."""
        self._stages[stage] = msgspec.structs.replace(self._stages[stage], label=label)

    def write(self, stage: str, output: str = MAIN_OUTPUT, format: Any = "text") -> None:
        """Write the pairs of a stage to an output. Several stages may write the same output, in the same format."""
        self._check_known(f"output {output}", [stage])
        resolved = output_format(format)
        if not output or self._formats.setdefault(output, resolved) != resolved:
            raise SpecError(f"output {output!r}: found format {resolved}, allowed: a name, and one format for each")
        self._writes.append((stage, output))

    def build(self, **options: Any) -> Job:
        """Return the job. `options` are arguments of Job other than functions, inputs and formats."""
        if MAIN_OUTPUT not in self._formats:
            raise SpecError(f"stages: found none that writes the output {MAIN_OUTPUT!r}, allowed: at least one")
        uses = Counter(parent for stage in self._stages.values() for parent in (*stage.parents, *stage.broadcasts))
        uses.update(stage for stage, _ in self._writes)
        graph = _Compiler(uses)
        for name, stage in self._stages.items():
            graph.add(name, stage)
        for name, output in self._writes:
            graph.write(name, output, None if output == MAIN_OUTPUT else self._formats[output])
        return Job(
            steps=graph.steps, inputs=graph.inputs, output_format=self._formats[MAIN_OUTPUT],
            _graph=tuple(graph.nodes.values()), **options,
        )  # fmt: skip

    def _add(self, name: str, stage: _Stage) -> str:
        if name in self._stages or "." in name:  # Inserted stages have a dot in their names.
            raise SpecError(f"stage: found {name!r}, allowed: a new name without a dot")
        if stage.source is None and not stage.parents:
            raise SpecError(f"stage {name}: found no parent, allowed: at least one")
        self._check_known(f"stage {name}", [*stage.parents, *stage.broadcasts])
        self._stages[name] = stage
        return name

    def _check_known(self, reader: str, names: Sequence[str]) -> None:
        for name in names:
            if name not in self._stages:
                raise SpecError(f"{reader}: found source {name!r}, allowed: {', '.join(self._stages) or 'none yet'}")


class _Compiler:
    """Converts declared stages to the steps, inputs and nodes of a Job. `uses` counts the consumers of each stage."""

    def __init__(self, uses: Counter[str]) -> None:
        self._uses = uses
        self.steps: list[Step] = []
        self.inputs: list[Input] = []
        self.nodes: dict[str, StageNode] = {}

    def add(self, name: str, stage: _Stage) -> None:
        if stage.step.reduce is None:
            self._add_map(name, stage)
            return
        combines = combiner_of(stage.step) is not None
        # The stages that are added for TotalOrder() do the partitioning, so they can read a reduce stage directly.
        reads_reduces = isinstance(stage.step.partition, TotalOrder) and not combines
        parents = tuple(
            self._copy(parent, forward if combines else ForwardRows())
            if self._uses[parent] > 1 or (self.nodes[parent].is_reduce and not reads_reduces)
            else parent
            for parent in stage.parents
        )
        numbers = [self.nodes[parent].step for parent in parents if not self.nodes[parent].is_reduce]
        for number in numbers:  # The maps combine and partition for this stage.
            mapping = self.steps[number]
            self.steps[number] = replace(mapping, **{key: getattr(stage.step, key) for key in _OF_REDUCE})
        if not numbers:
            numbers.append(len(self.steps))
            self.steps.append(stage.step)
        node = reduce_node(name, stage.step, numbers[0], parents)
        self.nodes[name] = msgspec.structs.replace(
            node, broadcasts=stage.broadcasts, tasks=stage.tasks, label=stage.label or node.label
        )

    def write(self, name: str, output: str, format: Any) -> None:
        if self._uses[name] > 1:
            name = self._copy(name, forward)
        self.nodes[name] = msgspec.structs.replace(self.nodes[name], output=output, output_format=format)

    def _add_map(self, name: str, stage: _Stage) -> str:
        self.nodes[name] = StageNode(
            name, len(self.steps), parents=stage.parents, broadcasts=stage.broadcasts, first_source=len(self.inputs),
            label=stage.label or label_of(stage.step.map),
        )  # fmt: skip
        self.steps.append(stage.step)
        self.inputs += [stage.source] if stage.source else []
        return name

    def _copy(self, name: str, function: Callable[..., Any]) -> str:
        """Add a stage that forwards the pairs of another one unchanged, and return its name."""
        stage = _Stage(Step(map=function), (name,), (), label="repartitioning")
        return self._add_map(f"{name[:27]}.{len(self.nodes)}", stage)
