"""The limit on the counters of one job. A part of the replicated state machine."""

from jobrunner import big_integers

# A job's status has all its counters, and so does the first page of its winners. Both must fit a frame.
COUNTER_BYTES_MAX = 500_000


def counters_error(counters: dict[str, int]) -> str:
    """Return the error message if a job has too many counters, else ""."""
    size = len(big_integers.encode(counters))
    if size <= COUNTER_BYTES_MAX:
        return ""
    return (
        f"counters: found {len(counters)} with {size} bytes, the last is {next(reversed(counters))[:200]!r}; allowed: "
        f"{COUNTER_BYTES_MAX} bytes. To count by values of the data, emit them as keys"
    )
