"""Runs on the client's host: submits one replacement of an output for each line of stdin, and prints how it ended.

A line is a number N. The job writes the rows `0` to `5`, each with the value N. One process serves all jobs, because
the start of a command would take longer than a job.
"""

import json
import sys

from jobrunner import Client, Job, Max, param


def stamp(line: str) -> list[tuple[str, int]]:
    return [(line, int(param("round")))]


if __name__ == "__main__":
    source, output = sys.argv[1:]
    with Client.from_dir("/etc/jobrunner", settings={"input.split_bytes": 4}) as client:
        for line in sys.stdin:
            job = Job(map=stamp, reduce=Max())
            options = {"params": {"round": int(line)}, "reducers": 3, "if_exists": "replace"}
            status = client.submit(job, input=source, output=output, **options).ended(150, tidy=True)
            print(json.dumps([status.state, status.error and status.error.message]), flush=True)
