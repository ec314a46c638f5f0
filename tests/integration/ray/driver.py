"""A Ray program that runs jobs, for test_job_clusters.py: `python driver.py HOME OPTIONS`, with options as JSON.

Each line of the input names a file that must exist before its task can finish, or is empty.
"""

import atexit
import json
import os
import sys
import time
from pathlib import Path
from typing import Any

from jobrunner import First, Job, param, task


def describe(gate: str) -> Any:
    home = Path(param("home"))
    file = Path("shipped.txt")
    seen = f"{file.read_text() if file.exists() else None} {os.environ.get('GREETING')}"
    (home / "started" / f"{task().partition}-{os.getpid()}").write_text(seen)
    while gate.strip() and not (home / gate).exists():
        time.sleep(0.05)
    yield "seen", seen


if __name__ == "__main__":
    import ray

    home, options = Path(sys.argv[1]), json.loads(sys.argv[2])
    atexit.register((home / "exited").touch)
    if (init := options.pop("init", None)) is not None:
        ray.init(**init)
    (home / "started").mkdir(exist_ok=True)
    settings = {"ray.directory": f"{home}/nodes/{{node}}", "cluster.start_timeout_ms": 120_000}
    settings["shuffle.coalesce_bytes"] = 0  # The number of parts shows the number of slots.
    options = {"ray": True, "output": home / "out", "settings": settings | {"input.split_files_max": 1}} | options
    Job(map=describe, reduce=First(), output_format="jsonl").run(input=home / "in", params={"home": home}, **options)
    if init is not None:
        assert ray.get(ray.remote(num_cpus=1)(lambda: "still connected").remote(), timeout=120)
