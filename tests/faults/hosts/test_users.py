"""The submitter and the daemons are different users, with the umask 022, in a directory that all may write to."""

import pytest

from tests.faults.hosts.deployment import Deploy, Deployment
from tests.faults.hosts.namespaces import SHARED, UIDS
from tests.support.commits.destinations import read_ids

PRELUDE = f"""
from pathlib import Path
import jobrunner as jr
from tests.support.commits.destinations import read_ids, rows_with, write

shared = Path("{SHARED}")
jr.configure(cluster="/etc/jobrunner")
"""
NIGHTS = """
for night in (1, 2):
    (shared / f"{kind}-{night}.csv").write_text(f"id\\n{night}\\n")
    new_rows = jr.read_csv(f"{shared}/{kind}-*.csv", incremental=True)
    result = write(kind, new_rows, shared, mode="append", checkpoint=shared / "checkpoints")
assert read_ids(kind, shared) == sorted(row["id"] for row in jr.open_output(result.output)) == [1, 2]
"""


@pytest.fixture(scope="module")
def cluster(deploy_for_module: Deploy) -> Deployment:
    settings = {"output.temporary_url": f"{SHARED}/tmp", "session.ttl_ms": 120_000}
    return deploy_for_module(masters="a", workers="a", settings=settings)


def run_as_ann(cluster: Deployment, program: str, *, check: bool = True) -> str:
    return cluster.client.run(["/opt/jobrunner/bin/python", "-c", PRELUDE + program], user="ann", check=check).stderr


def test_outputs_in_a_directory_that_a_worker_has_created(cluster: Deployment) -> None:
    run_as_ann(cluster, "for id in (1, 2): write('parquet', rows_with(id), shared, mode='overwrite')")
    assert read_ids("parquet", cluster.shared) == [2]


def test_two_nights_and_a_compaction_of_delta(cluster: Deployment) -> None:
    run_as_ann(cluster, f"kind = 'delta'{NIGHTS}assert jr.compact(result.output).files_removed == 2")


def test_two_nights_of_iceberg(cluster: Deployment) -> None:
    run_as_ann(cluster, f"kind = 'iceberg'{NIGHTS}")
    error = run_as_ann(cluster, "jr.compact(shared / 'lake/shop/sales')", check=False)
    assert "no permission to write" in error and "catalog.db" in error


def test_temporary_results_stay_private(cluster: Deployment) -> None:
    program = """
kept = rows_with(1).map(dict).materialize()
assert kept.map(len).collect() == [2]
assert not any(path.stat().st_mode & 0o022 for path in (shared / "tmp").rglob("*"))
"""
    assert run_as_ann(cluster, program) == ""


def test_sqlite_file_that_only_the_submitter_may_write_is_explained(cluster: Deployment) -> None:
    error = run_as_ann(cluster, "write('sqlite', rows_with(1), shared)", check=False)
    assert "shop.db: Permission denied" in error and "common group" in error

    (cluster.shared / "shop.db").chmod(0o666)
    run_as_ann(cluster, "write('sqlite', rows_with(1), shared)")
    assert read_ids("sqlite", cluster.shared) == [1]


def test_owner_outside_the_group_keeps_the_setgid_bit(cluster: Deployment) -> None:
    cluster.client.run(f"install -d -o ann -g {UIDS['jobrunner']} -m 2775 {SHARED}/team")
    run_as_ann(cluster, "write('delta', rows_with(1), shared / 'team')")
    assert (cluster.shared / "team/tables/sales").stat().st_mode & 0o7777 == 0o2775


CACHED = """
def answers(cache, count):
    numbers = jr.from_items([{"n": number} for number in range(count)])
    rows = numbers.select(answer=jr.apply(lambda number: -number, "n", type="int64", cache=cache))
    return rows.write_json(shared / "cached", mode="overwrite", mappers=2).report
"""


def test_cache_that_the_submitter_creates_and_a_worker_fills(cluster: Deployment) -> None:
    run_as_ann(cluster, f"{CACHED}assert [answers(shared / 'answers', n).cache_calls for n in (5, 8)] == [5, 3]")


def test_cache_that_only_the_submitter_sees_fails_before_any_call(cluster: Deployment) -> None:
    assert "does not see the submitter's /tmp/answers" in run_as_ann(
        cluster, f"{CACHED}answers('/tmp/answers', 5)", check=False
    )
