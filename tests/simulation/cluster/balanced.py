"""Jobs whose reduce stages are coalesced or split, and the invariant that their tasks read every block exactly once."""

from collections import Counter
from collections.abc import Mapping
from itertools import product
from zlib import crc32

from msgspec.structs import replace

from jobrunner.master.state.jobs import JobRecord
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.tasks import StageRecord
from jobrunner.protocol.client import EdgeKind, StageSpec
from jobrunner.protocol.values import BalancingRule, PartitionShare, PartitionWeight, Weights
from jobrunner.protocol.worker import Start
from jobrunner.support.ids import AttemptId, StageName
from tests.simulation.consensus.history import Broken
from tests.support.masters.stage_graphs import ONE_TO_ONE, SHUFFLE, stage

# A stage, one of its tasks, and a partition of that task's output.
Block = tuple[StageName, int, int]

_COALESCING = BalancingRule(task_bytes_min=20, task_bytes_max=1_000, slots=4)


def skewed_join(splits: int, reduces: int) -> list[StageSpec]:
    """Return a join with a fixed number of tasks, whose left side has two edges. It needs three splits."""
    rule = BalancingRule(sides=((0, 1), (2,)))
    join = stage("join", reduces, ("left", SHUFFLE), ("more", SHUFFLE), ("right", SHUFFLE), output="main")
    return [
        stage("left", splits - 2),
        stage("more", 1, first_split=splits - 2),
        stage("right", 1, first_split=splits - 1),
        replace(join, balancing=rule),
    ]


def coalesced_steps(splits: int, reduces: int) -> list[StageSpec]:
    """Return a join and a built-in reducer, both coalesced and both followed by a map."""
    join = stage("join", reduces, ("left", SHUFFLE), ("right", SHUFFLE))
    return [
        stage("left", splits - 1),
        stage("right", 1, first_split=splits - 1),
        replace(join, balancing=replace(_COALESCING, sides=((0,),))),
        stage("copy", reduces, ("join", ONE_TO_ONE)),
        replace(stage("sums", reduces, ("copy", SHUFFLE)), balancing=replace(_COALESCING, task_bytes_min=100)),
        stage("write", reduces, ("sums", ONE_TO_ONE), output="main"),
    ]


BALANCED_GRAPHS = {graph.__name__: graph for graph in (skewed_join, coalesced_steps)}


def weights_of(attempt: AttemptId, partitions: int) -> Weights:
    """Return the sizes that an attempt reports. One partition of a job is hot, except on the right side of a join."""
    hot = crc32(attempt.job.encode()) % partitions
    sizes = []
    for partition in range(partitions):
        size = crc32(f"{attempt}/{partition}".encode()) % 3
        if partition == hot and attempt.stage != "right":
            size += 40
        if size:
            sizes.append(PartitionWeight(partition, size, size))
    return Weights(tuple(sizes))


def check_blocks(state: MasterState, job: JobRecord, starts: Mapping[int, Start]) -> set[str]:
    """Check what the accepted attempts of a job that commits were told to read, by token. Return coverage marks."""
    reading = _Reading(state, job, starts)
    marks = set()
    for planned in job.submit.stages:
        table = job.stages[planned.name]
        for edge in planned.edges:
            if edge.kind is EdgeKind.ONE_TO_ONE and table.spec.tasks != job.stages[edge.source].spec.tasks:
                raise Broken(f"{planned.name} has another number of tasks than {edge.source}")
        if planned.balancing is None:
            continue
        if table.spec.tasks > planned.tasks or (table.spec.tasks < planned.tasks and not planned.balancing.coalesces):
            raise Broken(f"{planned.name} has {table.spec.tasks} tasks instead of {planned.tasks}")
        reading.check(planned, planned.balancing)
        if table.spec.tasks < planned.tasks:
            marks.add("partitions coalesced")
        if any(one.pieces > 1 for one in table.slices):
            marks.add("join split")
        if table.slices and any(parent.earlier for parent in job.parents(table)):
            marks.add("parent of a balanced stage rerun")
    return marks


class _Reading:
    def __init__(self, state: MasterState, job: JobRecord, starts: Mapping[int, Start]) -> None:
        self._state = state
        self._job = job
        self._starts = starts

    def check(self, planned: StageSpec, rule: BalancingRule) -> None:
        """Check that each block is read once. In a join, each pair of blocks with the same keys meets once instead."""
        table = self._job.stages[planned.name]
        sources = [edge.source for edge in planned.edges]
        lefts = sources
        if rule.sides:
            lefts = [sources[position] for position in rule.sides[0]]
        everything = [block for name in sources for block in self._all_blocks(name, range(planned.tasks))]
        found = Counter[tuple[Block, ...]]()
        for task in range(table.spec.tasks):
            blocks = self._blocks_of(table, task)
            found.update(_meetings(blocks, lefts))
        wanted = Counter(_meetings(everything, lefts))
        if found != wanted:
            wrong = f"never {list(wanted - found)[:3]}, too often {list(found - wanted)[:3]}"
            raise Broken(f"{planned.name} has not read each block exactly once: {wrong}")

    def _all_blocks(self, name: StageName, partitions: range) -> list[Block]:
        return list(product([name], range(self._job.stages[name].spec.tasks), partitions))

    def _blocks_of(self, table: StageRecord, task: int) -> list[Block]:
        """Return the blocks that a task's accepted attempt has read."""
        token = table.done_token[task]
        if table.spec.final:
            token = self._state.locks.winners[self._job.submit.job, table.spec.name][task].token
        blocks = list[Block]()
        for edge in self._starts[token].inputs:
            source = self._job.stages[edge.stage]
            share = edge.share or PartitionShare(task, 0, source.spec.tasks)
            maps = range(share.first, share.last)
            blocks += product([edge.stage], maps, range(share.reducer, share.reducer + share.partitions))
        return blocks


def _meetings(blocks: list[Block], lefts: list[StageName]) -> list[tuple[Block, ...]]:
    """Return each left block with each right block of its partition, or alone if there are no right ones."""
    meetings = list[tuple[Block, ...]]()
    for left in blocks:
        if left[0] in lefts:
            rights = [right for right in blocks if right[0] not in lefts and right[2] == left[2]]
            meetings += [(left, right) for right in rights] or [(left,)]
    return meetings
