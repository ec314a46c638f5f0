"""A Ray program for test_autoscaler.py: `python tenants.py ADDRESS`, in an empty directory."""

import os
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

import jobrunner as jr

HERE = Path.cwd()


def pass_gate(name: str) -> None:
    """Note this task's job and the process of its node, and wait until the gate is open."""
    (HERE / f"{name}-{jr.task().job}-{os.environ['RAY_RAYLET_PID']}").touch()
    while not (HERE / name).exists():
        time.sleep(0.2)


def parse(number: int) -> dict[str, int]:
    assert not os.environ["CUDA_VISIBLE_DEVICES"]
    if number == 39:
        pass_gate("parse")
    return {"key": number % 4, "value": number}


def embed(row: dict[str, int]) -> dict[str, object]:
    # This stage overlaps with parsing. Before that gate opens, it may use a GPU that the other tenant gets later.
    return row | {"device": device() if (HERE / "parse").exists() else None}


def device() -> str:
    return f"{os.environ['RAY_RAYLET_PID']}:{int(os.environ['CUDA_VISIBLE_DEVICES'])}"


def total(key: int, rows):
    rows = list(rows)
    pass_gate("total")
    return {"key": key, "total": sum(row["value"] for row in rows), "devices": [row["device"] for row in rows]}


def run(name: str) -> None:
    settings = {"ray.directory": f"{HERE}/nodes/{{node}}", "ray.idle_ms": 2000, "ray.drain_margin_ms": 10_000}
    totals = jr.from_items(range(40)).map(parse).map(embed, gpus=1).groupby("key").map_groups(total)
    totals.write_json(HERE / name, ray=True, masters=1, mappers=2, reducers=1, slots_max=1, settings=settings)


def main() -> None:
    import psutil
    import pytest
    import ray
    from ray.scripts.scripts import cli

    def wait_for(condition: Callable[[], object], what: str) -> None:
        deadline = time.monotonic() + 240
        while not condition():
            assert time.monotonic() < deadline, f"timed out waiting for {what}"
            time.sleep(0.5)

    def jobs_at(gate: str) -> set[str]:
        return {path.name.split("-")[2] for path in HERE.glob(f"{gate}-*")}

    def raylet_at(gate: str) -> psutil.Process:
        return psutil.Process(int(next(HERE.glob(f"{gate}-*")).name.rpartition("-")[2]))

    def power_off(raylet: psutil.Process) -> None:
        processes = [raylet, *raylet.children(recursive=True)]
        os.system(f"kill -9 {' '.join(str(process.pid) for process in processes)} 2>/dev/null")

    @ray.remote(num_cpus=0, num_gpus=1)
    class Trainer:
        def device(self) -> str:
            return device()

    ray.init(sys.argv[1])
    assert "CPU" not in ray.cluster_resources()
    jobs = [threading.Thread(target=run, args=(name,), daemon=True) for name in ("first", "second")]
    for job in jobs:
        job.start()
    wait_for(lambda: len(jobs_at("parse")) == 2, "both jobs to parse")

    leaving = raylet_at("parse")
    [node] = [word for word in leaving.cmdline() if word.startswith("--node_id=")]
    notice = ["--reason=DRAIN_NODE_REASON_PREEMPTION", "--reason-message=spot", "--deadline-remaining-seconds=25"]
    cli.main(["drain-node", f"--address={sys.argv[1]}", node.replace("_", "-"), *notice], standalone_mode=False)
    wait_for(lambda: len(list(HERE.glob("parse-*"))) > 2, "a task to move")
    if leaving.is_running():
        power_off(leaving)

    trainer = Trainer.remote()
    taken = ray.get(trainer.device.remote())
    for held in (trainer, ray.put(1)):
        with pytest.raises(jr.SpecError, match=f"holds a Ray {type(held).__name__}"):
            jr.from_items([1]).map(lambda _, held=held: held).count(ray=True, masters=1)
    (HERE / "parse").touch()
    wait_for(lambda: len(jobs_at("total")) == 2, "both jobs to shuffle")
    wait_for(lambda: ray.available_resources().get("GPU") == ray.cluster_resources()["GPU"] - 1, "the GPUs to be free")

    power_off(raylet_at("total"))
    (HERE / "total").touch()
    wait_for(lambda: not any(job.is_alive() for job in jobs), "both jobs to end")
    for name in ("first", "second"):
        rows = list(jr.open_output(HERE / name))
        assert sorted((row["key"], row["total"]) for row in rows) == [(0, 180), (1, 190), (2, 200), (3, 210)]
        devices = {device for row in rows for device in row["devices"]} - {None}
        assert devices and taken not in devices
    ray.kill(trainer)
    wait_for(lambda: "CPU" not in ray.cluster_resources(), "Ray to return to zero nodes")


if __name__ == "__main__":
    main()
