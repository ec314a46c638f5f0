"""Three workers on separate hosts, whose links are limited by `tc`."""

from collections.abc import Iterator
from random import Random

import pyarrow as pa
import pyarrow.parquet
import pytest

from jobrunner.testing.local import wait_until
from tests.faults.hosts.deployment import Deploy, Deployment, Machine
from tests.faults.hosts.namespaces import SHARED

CUSTOMERS = 10_000
PHOTO_BYTES = 200
SIDE_BYTES = CUSTOMERS * PHOTO_BYTES
FILES = 24

JOIN_JOB = f"""
import jobrunner as jr

sales = jr.read_parquet("{SHARED}/sales")
customers = jr.read_parquet("{SHARED}/customers.parquet")
job = sales.join(customers, on="customer", broadcast=True).to_job("parquet")
"""

SORT_JOB = f"""
import jobrunner as jr

job = jr.read_text("{SHARED}/lines").sort().to_job("text")
"""


def photo(customer: int) -> bytes:
    return Random(customer).randbytes(PHOTO_BYTES)


@pytest.fixture(scope="module")
def shared_cluster(deploy_for_module: Deploy) -> Deployment:
    cluster = deploy_for_module(masters="a", workers="bcd", restart=True, settings={"input.split_files_max": 1})
    customers = pa.table({"customer": range(CUSTOMERS), "photo": map(photo, range(CUSTOMERS))})
    pyarrow.parquet.write_table(customers, cluster.shared / "customers.parquet")
    (cluster.shared / "sales").mkdir()
    for number in range(FILES):
        sales = pa.table({"customer": range(number, CUSTOMERS, FILES)})
        pyarrow.parquet.write_table(sales, cluster.shared / f"sales/{number}.parquet")

    (cluster.shared / "join.py").write_text(JOIN_JOB)
    (cluster.shared / "sort.py").write_text(SORT_JOB)
    return cluster


@pytest.fixture
def cluster(shared_cluster: Deployment) -> Iterator[Deployment]:
    shared_cluster.wait_for_workers("bcd")
    yield shared_cluster
    print(shared_cluster.logs())


def limit_sending(host: Machine, *, megabits: float) -> None:
    host.run(f"tc qdisc replace dev eth0 root tbf rate {megabits}mbit burst 8kb latency 50ms")


def received_bytes(cluster: Deployment) -> dict[str, int]:
    return {name: cluster[name].received_bytes() for name in "bcd"}


@pytest.mark.parametrize("victim", ["reader", pytest.param("source", marks=pytest.mark.extended)])
def test_worker_is_killed_during_a_broadcast(cluster: Deployment, victim: str) -> None:
    for name in "bcd":
        limit_sending(cluster[name], megabits=8)
    before = received_bytes(cluster)
    job = cluster.submit(f"{SHARED}/join.py", "--output", f"{SHARED}/{victim}")

    def received() -> dict[str, int]:
        return {name: count - before[name] for name, count in received_bytes(cluster).items()}

    wait_until(lambda: max(received().values()) > SIDE_BYTES // 4, timeout_s=120, what="the broadcast to begin")
    choose = max if victim == "reader" else min
    killed = choose("bcd", key=received().__getitem__)
    cluster[killed].kill("worker")
    assert cluster.wait(job)["state"] == "committed"

    rows = pyarrow.parquet.read_table(cluster.shared / victim).sort_by("customer").to_pylist()
    assert rows == [{"customer": customer, "photo": photo(customer)} for customer in range(CUSTOMERS)]
    # A fetch that the kill has broken begins again.
    assert max(received().values()) < 2.5 * SIDE_BYTES


def test_sorted_lines_cross_once_and_status_names_the_slow_link(cluster: Deployment) -> None:
    random = Random(0)
    (cluster.shared / "lines").mkdir()
    lines = [random.randbytes(40).hex() for _ in range(72_000)]
    for number in range(6):
        (cluster.shared / f"lines/{number}.txt").write_text("\n".join(lines[number::6]))
    for name, megabits in {"b": 200, "c": 0.7, "d": 200}.items():
        limit_sending(cluster[name], megabits=megabits)

    before = received_bytes(cluster)
    job = cluster.submit(f"{SHARED}/sort.py", "--output", f"{SHARED}/sorted", "--reducers", "3")
    wait_until(lambda: "waiting for the network" in str(cluster.status(job)["waiting_for"]), what="the shuffle")
    status = cluster.wait(job)

    parts = sorted((cluster.shared / "sorted").glob("part-*"))
    assert [line for part in parts for line in part.read_text().splitlines()] == sorted(lines)
    assert sum(received_bytes(cluster).values()) - sum(before.values()) < 1.5 * 40 * len(lines)
    assert all(stage["attempts"]["started"] == stage["tasks"] for stage in status["stages"][-1:])

    (advice,) = (advice for advice in status["advice"] if advice["kind"] == "slow_link")
    assert advice["worker"] == 1 and "The network is the limit" in advice["finding"]
