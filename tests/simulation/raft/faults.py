"""What may go wrong in a simulated Raft group, and how its limits are drawn."""

from dataclasses import dataclass
from random import Random

from jobrunner.raft.core.interfaces import RaftSettings

MS = 1_000


@dataclass(frozen=True)
class Faults:
    """How much goes wrong. Rates are per second of simulated time for the whole group, shares are of messages."""

    loss: float = 0.0
    duplicates: float = 0.0
    delay_us: tuple[int, int] = (50, 500)
    late: float = 0.0  # Share of messages that take up to `late_us` instead.
    late_us: int = 300 * MS
    sync_us: tuple[int, int] = (100, 2 * MS)
    stalls: float = 0.0  # Share of syncs that take up to 200 ms.
    crashes: float = 0.0
    pauses: float = 0.0
    cuts: float = 0.0
    breaks: float = 0.0  # Connections that close and open again.
    transfers: float = 0.0  # A leader is asked to hand over.
    failed_syncs: float = 0.0
    jumps: float = 0.0  # A member's clock goes ahead by up to some seconds: its machine was suspended.
    drift: float = 0.0  # Clocks run faster or slower by up to this share.
    changes: float = 0.0  # An operator changes the members.
    wipes: float = 0.0  # A member loses its disk for ever, and is to be replaced by a fresh one.
    lose_all: bool = False

    @classmethod
    def draw(cls, rng: Random) -> "Faults":
        """Each kind is off in some runs: what always happens together hides what happens alone."""

        def some(most: float) -> float:
            return rng.choice((0.0, most / 4, most))

        return cls(
            loss=some(0.2), duplicates=some(0.2), late=some(0.2), stalls=some(0.1), crashes=some(4), pauses=some(2),
            cuts=some(3), breaks=some(4), transfers=some(3), failed_syncs=some(1), jumps=some(1),
            drift=some(0.2), changes=some(12), wipes=some(1), lose_all=rng.random() < 0.5,
        )  # fmt: skip


def draw_settings(rng: Random) -> RaftSettings:
    """Small limits, so that every limit is met in a short run."""
    return RaftSettings(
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
        snapshot_piece_bytes=rng.choice((20, 100, 10_000)),
        trailing_entries=rng.choice((0, 3, 30)),
    )
