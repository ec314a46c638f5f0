"""Faults, workload and settings of a simulated control plane, all drawn from the seed.

Each seed first selects a subset of faults and features, then their intensity, because features that always occur
together can mask bugs. Source: Groce et al., Swarm testing, ISSTA 2012.
"""

from dataclasses import dataclass, fields, replace
from enum import StrEnum
from random import Random

from jobrunner.consensus.core.interfaces import ConsensusSettings
from jobrunner.master.locks.limits import LockLimits
from jobrunner.support.settings.structs import (
    LimitsSection,
    LocksSection,
    QueueSection,
    SessionSection,
    Settings,
    SharingSection,
    WorkerSection,
)
from tests.simulation.consensus.world import MS, Faults


class Sickness(StrEnum):
    """A lasting defect of one worker."""

    FAILS_ALL = "fails every task"
    FAILS_GPU_TASKS = "fails tasks with a GPU"
    ONE_BAD_GPU = "fails tasks on its first GPU"
    SLOW = "is ten times slower"


@dataclass(frozen=True)
class ControlFaults(Faults):
    """Faults in addition to `Faults`. Rates are per second across all workers; fractions are of attempts by default."""

    worker_crashes: float = 0.0
    mass_crashes: float = 0.0  # All workers crash at once.
    fetch_crashes: float = 0.0  # Fraction of fetches during which another worker with some of the input crashes.
    worker_stops: float = 0.0  # A worker gets SIGTERM, drains, and leaves.
    worker_pauses: float = 0.0
    worker_cuts: float = 0.0  # Partition a worker from all masters, but not from workers, for longer than its lease.
    worker_joins: float = 0.0
    wipes: float = 0.0  # Fraction of worker crashes that wipe the disk; also the rate of master disk loss.
    low_disks: float = 0.0  # Fraction of workers whose disk runs low as soon as it holds a few block files.
    kills: float = 0.0
    failures: float = 0.0
    corruption: float = 0.0  # Fraction of block reads.
    refusals: float = 0.0  # Fraction of publications.
    write_crashes: float = 0.0  # Fraction of writes to a master's log.
    failed_syncs: float = 0.0  # Fraction of a master's syncs.
    damage: float = 0.0  # Flip a bit in a stopped master's log. At most one master is lost this way.
    user_crashes: float = 0.0  # Crashes of lock clients.
    user_pauses: float = 0.0
    forces: float = 0.0  # An operator force-releases a lock.
    clock_jumps: float = 0.0  # Jumps of the masters' wall clocks.
    drift: float = 0.0  # Maximum relative clock drift.
    slow: float = 0.0  # Fraction of attempts that outlast a lease.
    fickle: float = 0.0  # Fraction of jobs with nondeterministic maps.
    half_open: float = 0.0  # Fraction of partitions in which only the outside sees its connections close.
    cut_us: tuple[int, int] = (1, 1_000 * MS)  # Duration of a partition.
    # Multi-host faults, which require feature level 3. See hosts.py.
    missing_mounts: float = 0.0  # Fraction of workers that never have the output mount.
    unmounts: float = 0.0  # A worker temporarily loses the output mount.
    missing_inputs: float = 0.0  # Fraction of (worker, split) pairs.
    closed_ports: float = 0.0  # Fraction of workers that no other worker can reach.
    broken_links: float = 0.0  # Fraction of ordered worker pairs.
    deadly: float = 0.0  # Fraction of jobs with a task that kills every worker it runs on.

    def with_hosts(self, rng: Random) -> "ControlFaults":
        """Return these faults plus some multi-host faults."""
        most = {"missing_mounts": 0.6, "unmounts": 2, "missing_inputs": 0.5, "closed_ports": 0.6, "broken_links": 0.6,
                "deadly": 0.3}  # fmt: skip
        return replace(self, **{name: rng.choice((0, rate / 2, rate)) for name, rate in most.items()})

    @classmethod
    def draw(cls, rng: Random) -> "ControlFaults":
        share = rng.choice((0.4, 0.7, 0.9))

        def some(most: float) -> float:
            return rng.choice((most / 4, most)) if rng.random() < share else 0.0

        return cls(
            loss=some(0.15), duplicates=some(0.2), delay_us=(50, rng.choice((500, 5 * MS))), late=some(0.1),
            late_us=rng.choice((50, 300, 1000)) * MS, stalls=some(0.05), crashes=some(2), pauses=some(1), cuts=some(2),
            breaks=some(2), transfers=some(2), lose_all=rng.random() < 0.3, worker_crashes=some(2),
            worker_pauses=some(2), worker_joins=some(0.3), wipes=some(0.4), kills=some(0.5), failures=some(0.15),
            corruption=some(0.02), refusals=some(0.3), write_crashes=some(0.02), failed_syncs=some(0.004),
            damage=some(1), user_crashes=some(1), user_pauses=some(2), forces=some(1.5), clock_jumps=some(1),
            drift=some(0.04), slow=some(0.25), fickle=some(0.8), worker_cuts=some(0.5), half_open=some(0.6),
            changes=some(6), mass_crashes=some(0.2), fetch_crashes=some(0.1), worker_stops=some(1),
            low_disks=some(1),
        )  # fmt: skip

    def some(self, rng: Random, always: tuple[str, ...] = ()) -> "ControlFaults":
        """Return a random subset of these faults, including those in `always`."""
        share = rng.choice((0.3, 0.6, 1.0))
        off = {
            field.name: field.default
            for field in fields(self)
            if getattr(self, field.name) != field.default and field.name not in always and rng.random() >= share
        }
        return replace(self, **off)  # type: ignore[arg-type]


@dataclass(frozen=True)
class Load:
    """The workload of job and lock clients."""

    jobs: tuple[int, int] = (3, 6)
    maps: tuple[int, ...] = (1, 2, 3, 4, 5, 6)
    reduces: tuple[int, ...] = (0, 1, 2, 3, 4)
    outputs: int = 6  # Number of output paths. A job is rejected if its path is in use.
    empty: float = 0.2  # Fraction of map outputs that are empty, with digest 0.
    users: tuple[int, int] = (3, 5)
    locks: tuple[str, ...] = ("a", "b", "output:/out0")
    delays_ms: tuple[int, ...] = (0, 150)  # Lock delays.
    locking: float = 0.55  # Fraction of client operations on locks; the rest are key-value writes.
    reading: float = 0.15
    sharing: float = 0.3
    holds: int = 6  # Maximum steps of work under a lock.
    guarded: float = 0.0  # Fraction of jobs with an external lock.
    graphs: float = 0.0  # Fraction of jobs whose stages are not linear, if the feature level allows them.
    balanced: bool = False  # The jobs are those of `balanced.py`.
    shapes: tuple[str, ...] = ()  # If set, each job has one of these keys of SHAPES, and several stages.

    @classmethod
    def draw(cls, rng: Random) -> "Load":
        drawn = cls(
            jobs=rng.choice(((0, 0), (3, 6), (3, 6), (3, 6))), reduces=rng.choice(((0, 1, 2, 3, 4), (3, 4))),
            empty=rng.choice((0.0, 0.2, 1.0)), users=rng.choice(((0, 0), (3, 5), (3, 5), (3, 5))),
            locks=rng.choice((("a",), ("a", "b", "output:/out0"), ("a", "b", "output:/out0"))),
            delays_ms=rng.choice(((0, 150), (0, 150), (150,))), locking=rng.choice((0.3, 0.55, 0.8)),
            sharing=rng.choice((0.0, 0.3)), holds=rng.choice((2, 6)), graphs=0.35,
        )  # fmt: skip
        if rng.random() < 0.3:
            drawn = replace(drawn, **TINY)  # type: ignore[arg-type]
        return replace(drawn, **BUSY) if rng.random() < 0.05 else drawn  # type: ignore[arg-type]


TINY = {"maps": (1,), "reduces": (0, 1, 2, 3)}

# More concurrent jobs than are set up.
BUSY = {"jobs": (40, 40), "maps": (1, 2), "reduces": (0, 1), "outputs": 1_000}


def draw_consensus(rng: Random) -> ConsensusSettings:
    return ConsensusSettings(
        heartbeat_ms=rng.choice((25, 50)), election_ms=rng.choice((150, 250)),
        append_bytes_max=rng.choice((400, 65_536)), bulk_bytes_max=20_000, inflight_max=rng.choice((1, 8, 64)),
        proposals_bytes_max=rng.choice((5_000, 1_000_000)), segment_bytes_max=rng.choice((1_000, 16_000_000)),
        cache_bytes_max=rng.choice((2_000, 1_000_000)), sync_hang_ms=150,
        snapshot_bytes=rng.choice((2_000, 8_000, 30_000, 1 << 40)), snapshot_chunk_bytes=rng.choice((500, 262_144)),
        trailing_entries=rng.choice((0, 5, 50)),
    )  # fmt: skip


QUEUES = {"etl": QueueSection(share=0.5), "web": QueueSection(share=0.2, share_max=0.5)}


class TightLocksSection(LocksSection, frozen=True, kw_only=True):
    """Also sets fields of LockLimits that users cannot."""

    ttl_ms_min: int = 100
    sessions_max: int = LockLimits().sessions_max
    waiters_max: int = LockLimits().waiters_max
    unacknowledged_max: int = LockLimits().unacknowledged_max


def draw_settings(rng: Random) -> Settings:
    """Draw settings with limits small enough to be reached."""
    ttl_ms = rng.choice((400, 800))
    return Settings(
        session=SessionSection(ttl_ms=ttl_ms, heartbeat_ms=rng.choice((50, 100))),
        worker=WorkerSection(queue_max=rng.choice((0, 1, 4))),
        limits=LimitsSection(jobs_kept_max=rng.choice((1, 3, 1000)), jobs_running_max=rng.choice((2, 1000))),
        locks=TightLocksSection(
            ttl_ms=rng.choice((400, 700)), sessions_max=rng.choice((3, 1000)),
            waiters_max=rng.choice((1, 2, 1000)), unacknowledged_max=rng.choice((1, 2, 1024)),
            history_bytes_max=rng.choice((200, 1_000, 1_000_000)), kv_bytes_max=rng.choice((60, 1_000_000)),
        ),
        sharing=SharingSection(aging_ms=300),
        queues=QUEUES,
    )  # fmt: skip
