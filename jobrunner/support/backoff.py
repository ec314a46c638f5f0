"""Exponential backoff. It has no state, clock or randomness, so deterministic code can use it. Callers add jitter."""

from typing import NamedTuple

# A larger exponent could overflow a float.
_DOUBLINGS_MAX = 64


class Backoff(NamedTuple):
    """Pauses that double from `first_s` up to `max_s`."""

    first_s: float
    max_s: float

    def pause_s(self, earlier_pauses: int) -> float:
        """Return the length of the next pause, given the number of pauses so far."""
        return min(self.first_s * 2.0 ** min(earlier_pauses, _DOUBLINGS_MAX), self.max_s)
