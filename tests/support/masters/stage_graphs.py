"""Stage graphs as masters see them, for the simulator, the fuzzer and unit tests."""

from itertools import islice

from jobrunner.protocol.client import EDGES_MAX, Edge, EdgeKind, StageSpec
from jobrunner.protocol.values import MAIN_OUTPUT, TaskKind
from jobrunner.support.encoding.integers import divide_up
from jobrunner.support.ids import StageName

SHUFFLE, ONE_TO_ONE, BROADCAST = EdgeKind.SHUFFLE, EdgeKind.ONE_TO_ONE, EdgeKind.BROADCAST
HEADERS = EdgeKind.HEADERS

# A step of a master may be linear in the edges, so they must not grow faster than the stages.
_DIAMOND_EDGES = 8


def stage(name: str, tasks: int, *edges: tuple[str, EdgeKind], output: str = "", first_split: int = 0) -> StageSpec:
    """Return a reduce stage if there is a shuffle or header edge, else a map stage."""
    is_reduce = any(kind in (SHUFFLE, HEADERS) for _, kind in edges)
    return StageSpec(
        StageName(name), TaskKind.REDUCE if is_reduce else TaskKind.MAP, tasks, final=bool(output),
        edges=tuple(Edge(StageName(source), kind) for source, kind in edges), first_split=first_split,
        output=output or MAIN_OUTPUT,
    )  # fmt: skip


def shuffle_from(source: str) -> tuple[Edge]:
    return (Edge(StageName(source), SHUFFLE),)


def one_to_one_from(source: str) -> tuple[Edge]:
    return (Edge(StageName(source), ONE_TO_ONE),)


def chain_of(*stages: tuple[str, TaskKind, int]) -> list[StageSpec]:
    """Return stages that each read the previous one, given the name, kind and number of tasks of each."""
    chain: list[StageSpec] = []
    for name, kind, tasks in stages:
        edges = [(chain[-1].name, SHUFFLE if kind is TaskKind.REDUCE else ONE_TO_ONE)] if chain else []
        is_last = len(chain) == len(stages) - 1
        chain.append(stage(name, tasks, *edges, output=MAIN_OUTPUT if is_last else ""))
    return chain


def diamond(splits: int, reduces: int) -> list[StageSpec]:
    return [
        stage("source", splits),
        stage("left", splits, ("source", ONE_TO_ONE)),
        stage("right", splits, ("source", ONE_TO_ONE)),
        stage("join", reduces, ("left", SHUFFLE), ("right", SHUFFLE), output="main"),
    ]


def broadcast_join(splits: int, reduces: int) -> list[StageSpec]:
    """Return two stages that read splits, of which there must be at least two. Two stages write the same output."""
    return [
        stage("small", 1),
        stage("large", splits - 1, ("small", BROADCAST), first_split=1),
        stage("copy", 1, ("small", ONE_TO_ONE), output="main"),
        stage("totals", reduces, ("large", SHUFFLE), ("small", BROADCAST), output="main"),
    ]


def filtered_join(splits: int, reduces: int) -> list[StageSpec]:
    """Return a join whose larger side is filtered by the keys of the smaller one. It needs at least two splits."""
    return [
        stage("small", 1),
        stage("filter", 1, ("small", HEADERS)),
        stage("large", splits - 1, ("filter", BROADCAST), first_split=1),
        stage("join", reduces, ("large", SHUFFLE), ("small", SHUFFLE), output="main"),
    ]


def two_outputs(splits: int, reduces: int) -> list[StageSpec]:
    """Return two reduce stages that share a shuffle."""
    return [
        stage("source", splits),
        stage("sums", reduces, ("source", SHUFFLE)),
        stage("side", reduces, ("source", SHUFFLE), output="side"),
        stage("shares", reduces, ("sums", ONE_TO_ONE), ("sums", BROADCAST), output="main"),
    ]


GRAPHS = {graph.__name__: graph for graph in (diamond, broadcast_join, filtered_join, two_outputs)}


# --- shapes of any size. Each has exactly `count` stages, and `tasks` tasks in each stage that reads other stages -----


def long_chain(count: int, tasks: int) -> list[StageSpec]:
    """Return the rounds of a loop, in which maps and reduces alternate."""
    kinds = (TaskKind.MAP, TaskKind.REDUCE)
    return chain_of(*((f"s{number}", kinds[number % 2], tasks) for number in range(count)))


def wide_fan(count: int, tasks: int) -> list[StageSpec]:
    """Return one source that all other stages read."""
    readers = [stage(f"s{number}", tasks, ("s0", SHUFFLE), output="main") for number in range(1, count)]
    return [stage("s0", tasks), *readers]


def stacked_diamonds(count: int, tasks: int) -> list[StageSpec]:
    """Return stages that each read several preceding ones, so the number of paths is exponential."""
    stages = [stage("s0", tasks)]
    for number in range(1, count):
        kind = SHUFFLE if number % 3 else ONE_TO_ONE
        # All readers of a stage must expect the same partitioning.
        edges = [(f"s{source}", kind) for source in range(number - 1, -1, -3)][:_DIAMOND_EDGES]
        stages.append(stage(f"s{number}", tasks, *edges, output="main" if number == count - 1 else ""))
    return stages


def many_sources(count: int, tasks: int) -> list[StageSpec]:
    """Return the union of as many sources as possible, which a chain of stages collects."""
    collectors = divide_up(count - 1, EDGES_MAX)
    stages = [stage(f"s{number}", 1, first_split=number) for number in range(count - collectors)]
    sources = iter([spec.name for spec in stages])
    previous = next(sources)
    for number in range(len(stages), count):
        edges = [(source, SHUFFLE) for source in (previous, *islice(sources, EDGES_MAX - 1))]
        stages.append(stage(f"s{number}", tasks, *edges, output="main" if number == count - 1 else ""))
        previous = stages[-1].name
    return stages


SHAPES = {shape.__name__: shape for shape in (long_chain, wide_fan, stacked_diamonds, many_sources)}
