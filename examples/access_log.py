"""Sum the bytes that a web server sent, by status code. Malformed lines are skipped and counted.

jobrunner run examples/access_log.py examples/data/access
"""

import re
from collections.abc import Iterator

from jobrunner import Job, Sum

LINE = re.compile(r'\S+ \S+ \S+ \[[^]]+\] "[^"]*" (?P<status>\d{3}) (?P<size>\d+|-)')


def sent(line: str) -> Iterator[tuple[str, int]]:
    match = LINE.match(line)
    if match is None:
        raise ValueError("not a line of an access log")
    yield match["status"], 0 if match["size"] == "-" else int(match["size"])


job = Job(map=sent, reduce=Sum(), on_error="skip")
