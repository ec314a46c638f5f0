"""Ray programs for test_stories.py: `python stories.py STORY`, in an empty directory. Each starts its own Ray."""

import os
import signal
import sys
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from pathlib import Path
from unittest import mock

import jobrunner as jr
from jobrunner.cluster.ray import head, scaler
from jobrunner.cluster.ray.nodes import RayView
from tests.support.jobs import overlapping_steps

HERE = Path.cwd()
SMALL = {"object_store_memory": 80 << 20, "include_dashboard": False}


def note(name: str, value: object) -> None:
    with (HERE / name).open("a") as file:
        print(value, file=file)


def noted(name: str) -> list[str]:
    return (HERE / name).read_text().split() if (HERE / name).exists() else []


def exists(name: str) -> bool:
    return (HERE / name).exists()


def wait_for(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 240
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


def run(rows: jr.Dataset, name: str = "out", **options: object) -> list:
    rows.write_json(HERE / name, ray=True, masters=1, **options)
    return list(jr.open_output(HERE / name))


def start(rows: jr.Dataset, name: str = "out", **options: object) -> Future[list]:
    return ThreadPoolExecutor().submit(run, rows, name, **options)


def slow_until_released(name: str, number: int) -> dict[str, int]:
    note(name, number)
    if not exists("released"):
        time.sleep(0.5)
    return {"number": number}


def tenants_get_their_turn() -> None:
    ray.init("local", num_cpus=2, **SMALL)
    rows = jr.from_items(range(1000)).map(partial(slow_until_released, "calls"))
    job = start(rows.groupby("number").aggregate(n=jr.Count()), mappers=200)
    wait_for(lambda: len(noted("calls")) > 4)

    assert ray.get(ray.remote(num_cpus=1)(lambda: "served").remote(), timeout=120) == "served"
    group = ray.util.placement_group([{"CPU": 1}] * 2)
    assert group.wait(120) and not job.done()
    ray.util.remove_placement_group(group)

    assert len(run(jr.from_items(range(3)).map(partial(slow_until_released, "peer")), "second")) == 3
    assert not job.done()
    note("released", 1)
    assert len(job.result()) == len(noted("calls")) == 1000


def fail_on_first_device(number: int) -> dict[str, int]:
    device = f"{os.environ['RAY_RAYLET_PID']}:{os.environ['CUDA_VISIBLE_DEVICES']}"
    note("devices", device)
    if device == noted("devices")[0]:
        raise RuntimeError("uncorrectable ECC error")
    return {"number": number}


def retry_gets_another_gpu() -> None:
    ray.init("local", num_cpus=2, num_gpus=2, **SMALL)
    assert len(run(jr.from_items([1]).map(fail_on_first_device, gpus=1))) == 1
    assert len(noted("devices")) == 2


def gpu_is_reserved_while_decoding_goes_on() -> None:
    ray.init("local", num_cpus=2, num_gpus=1, **SMALL)
    run(overlapping_steps.scores(), mappers=30, params={"log": HERE / "calls"})
    overlapping_steps.check_scores(HERE / "out")
    assert overlapping_steps.tasks_ahead_max(HERE / "calls") <= 5
    assert noted("calls").count("load") <= 2, noted("calls")


def overlapping_stages_share_one_cpu() -> None:
    ray.init("local", num_cpus=1, num_gpus=1, **SMALL)
    run(overlapping_steps.scores(), mappers=4, params={"log": HERE / "calls"})
    overlapping_steps.check_scores(HERE / "out")
    assert noted("calls").count("load") == 1


def retry_gets_another_node_with_its_label() -> None:
    cluster = Cluster(initialize_head=True, head_node_args={"num_cpus": 4, **SMALL})
    nodes = [cluster.add_node(num_cpus=4, labels={"kind": "A10G"}, **SMALL) for _ in range(2)]
    ray.init(cluster.address)
    assert len(run(jr.from_items([1]).map(fail_on_first_device, labels={"kind": "A10G"}))) == 1
    assert sorted(noted("devices")) == sorted(f"{node.all_processes['raylet'][0].process.pid}:" for node in nodes)

    job = start(jr.from_items([1]).map(fail_on_first_device, labels={"kind": "T4"}), "second")
    wait_for(lambda: "no node of this Ray has the label kind=T4, only A10G" in (HERE / "log").read_text())
    cluster.add_node(num_cpus=1, labels={"kind": "T4"}, **SMALL)
    assert len(job.result()) == 1


def hold_the_last(number: int) -> dict[str, int]:
    note("calls", number)
    if number == 3:
        wait_for(partial(exists, "released"))
    return {"number": number}


def killed_actors_cost_no_finished_task() -> None:
    ray.init("local", num_cpus=1, **SMALL)
    job = start(jr.from_items(range(4)).map(hold_the_last).groupby("number").aggregate(n=jr.Count()), mappers=4)
    wait_for(lambda: "3" in noted("calls"))

    for actor in ray._private.state.actors(actor_state_name="ALIVE").values():
        os.kill(actor["Pid"], signal.SIGKILL)
    wait_for(lambda: noted("calls").count("3") == 2)
    note("released", 1)
    assert len(job.result()) == 4
    assert sorted(noted("calls")) == ["0", "1", "2", "3", "3"]


def fail_the_last(number: int) -> dict[str, int]:
    if number == 3 and not exists("released"):
        raise ConnectionError("the service is down")
    note("calls", number)
    return {"number": number}


def failed_job_resumes_in_the_same_program() -> None:
    ray.init("local", num_cpus=1, **SMALL)
    rows = jr.from_items(range(4)).map(fail_the_last)
    with pytest.raises(jr.TaskError, match="the service is down"):
        run(rows, mappers=4, resume=True)
    assert "pass checkpoint=" in (HERE / "log").read_text()

    note("released", 1)
    assert len(run(rows, mappers=4, resume=True)) == 4
    assert sorted(noted("calls")) == ["0", "1", "2", "3"]

    # The idle cluster's scaler must not connect again.
    ray.shutdown()
    wait_for(lambda: not list(HERE.glob("nodes/*/*")))
    assert not ray.is_initialized()


def job_uses_or_names_its_placement_group() -> None:
    def view_with_idle_groups() -> RayView:
        """Ray reports a task's CPUs as free while it blocks in `ray.get`. Let the scaler always see that moment."""
        view = head.ray_view()
        for node in view.nodes.values():
            node.free.update({name: amount for name, amount in node.total.items() if "_group_" in name})
        return view

    def trial() -> object:
        rows = jr.from_items([1]).map(lambda number: {"number": number}, memory="600MiB")
        try:
            with mock.patch.object(scaler, "ray_view", view_with_idle_groups):
                return len(rows.collect(ray=True, masters=1, settings={"ray.retry_wait_ms": 3000}))
        except jr.JobrunnerError as error:
            return str(error)

    ray.init("local", num_cpus=2, **SMALL)
    results = []
    for trial_cpus in (1, 2):
        group = ray.util.placement_group([{"CPU": 2}])
        strategy = ray.util.scheduling_strategies.PlacementGroupSchedulingStrategy(group, 0, True)
        results.append(ray.get(ray.remote(num_cpus=trial_cpus, scheduling_strategy=strategy)(trial).remote()))
        ray.util.remove_placement_group(group)
    assert results[0] == 1, results
    assert "its placement group has no room for 1 cpu" in results[1], results


def job_leaves_a_placement_group_that_has_filled_up() -> None:
    def first_step(number: int) -> dict[str, int]:
        note("calls", number)
        wait_for(partial(exists, "requested"))
        return {"number": number}

    def second_step(row: dict[str, int]) -> dict[str, int]:
        wait_for(partial(exists, "member"))
        return row

    def trial() -> list:
        # The last step has the same request as the first, whose bundle the other member has taken by then.
        rows = jr.from_items([1]).map(first_step).map(second_step, cpus=2).map(dict)
        return run(rows, settings={"ray.retry_wait_ms": 5000, "ray.idle_ms": 1000})

    def member() -> None:
        note("member", 1)
        time.sleep(600)

    def start_in_bundle(function: Callable[[], object], index: int) -> "ray.ObjectRef":
        strategy = ray.util.scheduling_strategies.PlacementGroupSchedulingStrategy(group, index, True)
        return ray.remote(num_cpus=1, scheduling_strategy=strategy)(function).remote()

    ray.init("local", num_cpus=4, **SMALL)
    group = ray.util.placement_group([{"CPU": 1}] * 2)
    job = start_in_bundle(trial, 0)
    wait_for(partial(exists, "calls"))
    start_in_bundle(member, 1)
    note("requested", 1)
    assert ray.get(job, timeout=240) == [{"number": 1}]


def slow_start_does_not_kill_the_job() -> None:
    # Each worker process sleeps for longer than its first three timeouts.
    (HERE / "slow").mkdir()
    (HERE / "slow/sitecustomize.py").write_text("import sys, time\nif 'worker' in sys.orig_argv: time.sleep(45)\n")
    ray.init("local", num_cpus=1, runtime_env={"env_vars": {"PYTHONPATH": str(HERE / "slow")}}, **SMALL)
    settings = {"limits.connect_timeout_ms": 9000, "cluster.start_timeout_ms": 1000}
    assert len(run(jr.from_items([1]).map(fail_the_last), settings=settings)) == 1
    assert (HERE / "log").read_text().count("a worker on Ray has failed") >= 3


if __name__ == "__main__":
    import pytest
    import ray
    from ray.cluster_utils import Cluster

    globals()[sys.argv[1]]()
