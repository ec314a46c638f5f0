"""A driver for the client host: for each line of stdin, runs a job that replaces an output, and prints the outcome.

A line is a number N. The job writes the rows `0` to `5`, each with the value N. One process runs all jobs, because
starting a command would take longer than a job.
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
            options = {"params": {"round": int(line)}, "reducers": 3, "mode": "overwrite"}
            status = client.submit(job, input=source, output=output, **options).ended(150, cleanup=True)
            print(json.dumps([status.state, status.error and status.error.message]), flush=True)
