"""Randomized fault rates and settings for a simulated consensus group."""

from dataclasses import dataclass
from random import Random

from jobrunner.consensus.core.interfaces import ConsensusSettings

MS = 1_000


@dataclass(frozen=True)
class Faults:
    """Fault intensities: rates per simulated second for the whole group, or fractions of messages."""

    loss: float = 0.0
    duplicates: float = 0.0
    delay_us: tuple[int, int] = (50, 500)
    late: float = 0.0  # Fraction of messages delayed by up to `late_us`.
    late_us: int = 300 * MS
    sync_us: tuple[int, int] = (100, 2 * MS)
    stalls: float = 0.0  # Fraction of syncs that take up to 200 ms.
    crashes: float = 0.0
    pauses: float = 0.0
    cuts: float = 0.0
    breaks: float = 0.0  # Connections that drop and reconnect.
    transfers: float = 0.0  # Leadership transfers.
    failed_syncs: float = 0.0
    jumps: float = 0.0  # Forward clock jumps of a few seconds, as after a suspend.
    drift: float = 0.0  # Maximum relative clock drift.
    changes: float = 0.0  # Membership changes.
    wipes: float = 0.0  # Permanent disk losses, after which the member must be replaced.
    ballots: float = 0.0  # Paxos only: prepare phases that bypass ballot leader election. `draw` leaves them out.
    lose_all: bool = False

    @classmethod
    def draw(cls, rng: Random) -> "Faults":
        """Draw random rates. Each fault is disabled in some runs, because faults can mask each other."""

        def some(most: float) -> float:
            return rng.choice((0.0, most / 4, most))

        return cls(
            loss=some(0.2), duplicates=some(0.2), late=some(0.2), stalls=some(0.1), crashes=some(4), pauses=some(2),
            cuts=some(3), breaks=some(4), transfers=some(3), failed_syncs=some(1), jumps=some(1),
            drift=some(0.2), changes=some(12), wipes=some(1), lose_all=rng.random() < 0.5,
        )  # fmt: skip


def draw_settings(rng: Random) -> ConsensusSettings:
    """Draw small limits, so that a short run reaches all of them."""
    return ConsensusSettings(
        heartbeat_ms=rng.choice((10, 20, 50)),
        election_ms=rng.choice((100, 150, 250)),
        append_bytes_max=rng.choice((100, 400, 65_536)),
        bulk_bytes_max=2_000,
        inflight_max=rng.choice((1, 2, 8, 64)),
        inflight_bytes_max=rng.choice((1_024, 4_000, 100_000)),
        proposals_bytes_max=rng.choice((2_000, 100_000)),
        segment_bytes_max=rng.choice((300, 1_000, 16_000_000)),
        cache_bytes_max=rng.choice((200, 2_000, 1_000_000)),
        sync_hang_ms=100,
        snapshot_bytes=rng.choice((500, 3_000, 1_000_000)),
        snapshot_chunk_bytes=rng.choice((20, 100, 10_000)),
        trailing_entries=rng.choice((0, 3, 30)),
    )
