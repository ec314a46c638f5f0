"""The client's view of a session lease, which determines how long it may rely on its locks.

    HELD ──ttl since the last confirmed keepalive was sent──► IN_DOUBT ──grace──► LOST
      ▲───────────────a keepalive is confirmed───────────────────┘                 ▲── session ended, from any state

The client measures from when it sends a keepalive, whereas the masters measure from its later arrival. A tenth of the
TTL is subtracted to allow for clock drift. LOST is final.

Source: Burrows, The Chubby lock service, OSDI 2006, section 2.8 (jeopardy).
"""

from enum import StrEnum

CLOCK_DRIFT_MARGIN = 0.1  # Fraction of the TTL.
KEEPALIVES_PER_TTL = 4


class LeaseState(StrEnum):
    HELD = "held"
    IN_DOUBT = "in doubt"
    LOST = "lost"


class Lease:
    """The lease of one session, in monotonic seconds. Check `state` before each step of the protected work."""

    def __init__(self, ttl_s: float, *, sent_at: float, grace_s: float) -> None:
        """`sent_at` is when the request that opened the session was first sent."""
        self.ttl_s = ttl_s
        self.keepalive_s = ttl_s / KEEPALIVES_PER_TTL
        self._safe_ttl_s = ttl_s * (1 - CLOCK_DRIFT_MARGIN)
        self._grace_s = grace_s
        self._held_until = sent_at + self._safe_ttl_s
        self._ended = False

    def has_expired(self, now: float) -> bool:
        """Return whether the TTL and the grace period have passed without a confirmation."""
        return now >= self._held_until + self._grace_s

    def state(self, now: float) -> LeaseState:
        if self.has_expired(now):
            self._ended = True
        if self._ended:
            return LeaseState.LOST
        if now < self._held_until:
            return LeaseState.HELD
        return LeaseState.IN_DOUBT

    def confirmed(self, *, sent_at: float, now: float) -> None:
        """Record the acknowledgement of a keepalive first sent at `sent_at`. A lost lease stays lost."""
        if self.state(now) is not LeaseState.LOST:
            self._held_until = max(self._held_until, sent_at + self._safe_ttl_s)

    def ended(self) -> None:
        """Record that the masters have ended the session."""
        self._ended = True
