"""The graph of a job's stages: the rules that it must follow, and an index of its edges.

A loop may have a thousand stages. The masters ask about the neighbours of each, so no such query scans all stages, and
no search recurses.
"""

from collections.abc import Container, Iterator, Mapping, Sequence
from functools import cached_property

from jobrunner.protocol.client import EDGES_MAX, Edge, EdgeKind, StageSpec
from jobrunner.protocol.values import (
    MAIN_OUTPUT,
    OUTPUT_NAME,
    OUTPUT_NAME_RULE,
    BalancingRule,
    ResourceRequest,
    TaskKind,
)
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import StageName


class StageGraph:
    """An index of stages that are given in topological order. Its lists have the same order."""

    def __init__(self, stages: Sequence[StageSpec]) -> None:
        self.specs = {stage.name: stage for stage in stages}
        self.final_stages = [stage.name for stage in stages if stage.final]
        self.split_count = sum(stage.tasks for stage in stages if stage.reads_splits)
        self.requests = frozenset(stage.resources for stage in stages)
        self.models = [stage.name for stage in stages if _may_hold_model(stage)]
        self._positions = {stage.name: position for position, stage in enumerate(stages)}

        # The reader and the kind of each outgoing edge.
        self.edges_from: dict[StageName, list[tuple[StageName, EdgeKind]]] = {stage.name: [] for stage in stages}
        for stage in stages:
            for edge in stage.edges:
                self.edges_from[edge.source].append((stage.name, edge.kind))

    def descendants(self, name: StageName, kinds: Container[EdgeKind] = frozenset(EdgeKind)) -> list[StageName]:
        """Return the stages that depend on a stage, directly or transitively, over edges of these kinds."""
        found = set[StageName]()
        pending = [name]
        while pending:
            readers = {reader for reader, kind in self.edges_from[pending.pop()] if kind in kinds}
            pending += readers - found
            found |= readers
        return sorted(found, key=self._positions.__getitem__)

    @cached_property
    def readers_in_turn(self) -> list[StageName]:
        """The readers that must not overlap their producers, because a model would be loaded again and again."""
        # For each stage, bit masks of the models that it depends on, and of those that depend on it. Both include it.
        own = {name: 1 << position for position, name in enumerate(self.models)}
        before = {name: own.get(name, 0) for name in self.specs}
        after = dict(before)
        edges = [(edge.source, name) for name, stage in self.specs.items() for edge in stage.edges]
        for source, reader in edges:
            before[reader] |= before[source]
        for source, reader in reversed(edges):
            after[source] |= after[reader]

        # Two models with requests may need the same GPU or memory, and two without would share processes.
        first_models = {self.specs[name].resources == ResourceRequest(): name for name in reversed(self.models)}
        later_models = own.keys() - first_models.values()

        readers = []
        for producer, reader in pipelined_edges(list(self.specs.values())):
            # A model in another branch would get the slots whenever these stages wait, and then lose them again.
            has_model_beside = (before[producer] | after[reader]).bit_count() < len(self.models)
            if has_model_beside or producer in later_models or reader in later_models:
                readers.append(reader)
        return readers

    def one_to_one_group(self, name: StageName) -> list[StageName]:
        """Return a stage and its descendants over one-to-one edges. They all have the same number of tasks."""
        return [name, *self.descendants(name, {EdgeKind.ONE_TO_ONE})]

    def may_have_fewer_tasks(self, name: StageName) -> bool:
        """Return whether a reduce stage and its one-to-one descendants may run fewer tasks than planned.

        Output files are numbered consecutively across the final stages, so only the last final stage may shrink.
        """
        group = {member: self.specs[member] for member in self.one_to_one_group(name)}
        if any(stage.final and stage.name != self.final_stages[-1] for stage in group.values()):
            return False
        edges = [edge for stage in group.values() for edge in stage.edges]
        return all(edge.source in group for edge in edges if edge.kind == EdgeKind.ONE_TO_ONE)


def _may_hold_model(stage: StageSpec) -> bool:
    return stage.is_expensive or bool(stage.resources.milli_gpus or stage.resources.memory_bytes)


def pipelined_edges(stages: Sequence[StageSpec]) -> Iterator[tuple[StageName, StageName]]:
    """Yield the producer and the reader of each edge whose stages may overlap: a stage's only one-to-one edge.

    The state machine applies this rule, so changing it needs a new LEVEL. The leader is free to allow less overlap.
    """
    # The request of the last stage with GPUs in the pipeline that ends at each stage.
    gpu_requests: dict[StageName, ResourceRequest | None] = {}
    for stage in stages:
        own_request = stage.resources if stage.resources.milli_gpus else None
        gpu_requests[stage.name] = own_request
        producers = [edge.source for edge in stage.edges if edge.kind == EdgeKind.ONE_TO_ONE]
        if len(producers) != 1:
            continue

        # Processes with different requests would take the GPUs from each other, and load their models for every task.
        earlier_request = gpu_requests[producers[0]]
        if own_request is None or earlier_request in (None, own_request):
            gpu_requests[stage.name] = own_request or earlier_request
            yield producers[0], stage.name


def check_graph(stages: Sequence[StageSpec]) -> None:
    """Raise SpecError unless the stages are a valid graph, in topological order.

    The state machine applies this check, so changing its rules needs a new LEVEL (see master/state/commands.py).
    """
    earlier_stages: dict[StageName, StageSpec] = {}
    # The number of partitions that the consumers of each stage expect.
    partitions: dict[StageName, int] = {}
    splits = 0

    for stage in stages:
        if stage.name in earlier_stages:
            raise SpecError(f"two stages have the name {stage.name}")
        _check_stage(stage, splits)
        for edge in stage.edges:
            _check_edge(stage, edge, earlier_stages)
            if stage.reads_extra_partitions:
                continue
            expected = 1
            if edge.kind == EdgeKind.SHUFFLE:
                expected = stage.tasks
            if partitions.setdefault(edge.source, expected) != expected:
                counts = f"{partitions[edge.source]} and {expected} partitions"
                raise SpecError(f"stage {edge.source} has one partitioning, but its consumers expect {counts}")

        if stage.reads_splits:
            splits += stage.tasks
        earlier_stages[stage.name] = stage

    graph = StageGraph(stages)
    for stage in stages:
        if stage.balancing is not None:
            _check_balancing(stage, stage.balancing, graph)
        if not stage.final and not graph.edges_from[stage.name]:
            raise SpecError(f"stage {stage.name} has no consumer and no output")
    if not any(stage.final and stage.output == MAIN_OUTPUT for stage in stages):
        raise SpecError(f"no stage writes the output {MAIN_OUTPUT!r}")


def _check_balancing(stage: StageSpec, rule: BalancingRule, graph: StageGraph) -> None:
    shuffles = {position for position, edge in enumerate(stage.edges) if edge.kind == EdgeKind.SHUFFLE}
    positions = [position for side in rule.sides for position in side]  # Indexes into `stage.edges`.
    are_sides_valid = all(rule.sides) and shuffles.issuperset(positions) and len(set(positions)) == len(positions)
    if not shuffles or stage.is_side or not are_sides_valid:
        raise SpecError(f"stage {stage.name} has a rule for balancing that does not fit its edges")
    if rule.coalesces and not graph.may_have_fewer_tasks(stage.name):
        raise SpecError(f"stage {stage.name} cannot be coalesced, because other stages depend on its number of tasks")


def _check_stage(stage: StageSpec, splits_before: int) -> None:
    kinds = {edge.kind for edge in stage.edges} - {EdgeKind.BROADCAST}
    allowed = {TaskKind.MAP: (set(), {EdgeKind.ONE_TO_ONE}), TaskKind.REDUCE: ({EdgeKind.SHUFFLE}, {EdgeKind.HEADERS})}
    if kinds not in allowed.get(stage.kind, ()):
        raise SpecError(
            f"stage {stage.name} has kind {stage.kind} with edges [{', '.join(sorted(kinds))}], but must be a map with "
            "input splits or one-to-one edges, or a reduce with shuffle or header edges"
        )
    if len(stage.edges) > EDGES_MAX or len(set(stage.edges)) < len(stage.edges):
        raise SpecError(f"stage {stage.name} has {len(stage.edges)} edges, but may have {EDGES_MAX} distinct edges")
    first_split = splits_before if stage.reads_splits else 0
    if stage.first_split != first_split or (kinds and stage.locations):
        raise SpecError(f"stage {stage.name}: its splits must follow those of the previous stage that reads splits")
    if not OUTPUT_NAME.fullmatch(stage.output):
        raise SpecError(
            f"stage {stage.name} writes the output {stage.output[:100]!r}, but names have {OUTPUT_NAME_RULE}"
        )


def _check_edge(stage: StageSpec, edge: Edge, earlier_stages: Mapping[StageName, StageSpec]) -> None:
    source = earlier_stages.get(edge.source)
    if source is None or source.final:
        raise SpecError(f"stage {stage.name} has an edge from {edge.source[:100]}, not from an earlier non-final stage")
    if edge.kind == EdgeKind.ONE_TO_ONE and source.tasks != stage.tasks:
        raise SpecError(f"stage {stage.name} must have {source.tasks} tasks like {source.name}, not {stage.tasks}")
    if edge.kind == EdgeKind.HEADERS and stage.tasks != 1:
        raise SpecError(f"stage {stage.name} reads headers, so it must have one task, not {stage.tasks}")
