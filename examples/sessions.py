"""Group each user's clicks into visits. A gap of 30 minutes or more starts a new visit.

jobrunner run examples/sessions.py examples/data/clicks.csv

With sort_values, a user's clicks arrive in chronological order, however many there are.
"""

from collections.abc import Iterator
from datetime import datetime, timedelta

from jobrunner import Job

PAUSE = timedelta(minutes=30)


def clicks(row: dict[str, str]) -> Iterator[tuple[str, datetime]]:
    yield row["user"], datetime.fromisoformat(row["time"])


def visits(user: str, times: Iterator[datetime]) -> Iterator[tuple[str, tuple[str, int]]]:
    """Yield the start time and click count of each visit."""
    start = last = next(times)
    count = 1
    for time in times:
        if time - last >= PAUSE:
            yield user, (start.isoformat(), count)
            start, count = time, 0
        last = time
        count += 1
    yield user, (start.isoformat(), count)


job = Job(map=clicks, reduce=visits, sort_values=True, input_format="csv", output_format="csv")
