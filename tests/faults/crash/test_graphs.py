"""Jobs whose stages form a DAG, on a real cluster."""

from pathlib import Path

from jobrunner.cli.output.present import status_text
from jobrunner.commit.reader import verify_output
from jobrunner.protocol.client import JobState
from jobrunner.testing.local import wait_until
from tests.support.crash_cluster import check_no_temporary_files, cluster_for
from tests.support.graph_jobs import check_sales_output, sales_job


def test_diamond_broadcast_and_two_outputs_survive_killed_worker(tmp_path: Path) -> None:
    """The join has more tasks than there are slots, so its last task needs both branches and their parent again."""
    output, gate = tmp_path / "out", tmp_path / "gate"
    with cluster_for(tmp_path, masters=1, workers=2, slots=2) as cluster:
        job = sales_job(tmp_path / "in", files=6)
        handle = cluster.client.submit(job, output=output, reducers=5, params={"gate": gate})
        wait_until(lambda: any(one.name == "join" and one.running == 4 for one in handle.status().stages), what="joins")
        owners = {(one.attempt.stage, one.attempt.partition): one.worker_id for one in handle.attempts()}
        shared = (n for n in range(6) if owners["sales", n] in (owners["amounts", n], owners["counts", n]))
        cluster.kill_worker(owners["sales", next(shared)])
        wait_until(lambda: any(one.attempts["lost"] for one in handle.status().stages), what="the loss of the worker")
        gate.touch()
        status = handle.ended(120, cleanup=True)
    assert status.state == JobState.COMMITTED, status
    assert status.stages[0].attempts["started"] > 6, "the shared parent was not rerun"
    assert all(stage.attempts["failed"] == 0 for stage in status.stages)
    assert "reads sales (one-to-one), reads rates (broadcast)" in status_text(status)
    check_sales_output(output)
    assert sorted(str(path.relative_to(output)) for path in output.rglob("*") if path.is_file()) == [
        "_SUCCESS",
        *(f"main/part-0000{number}.jsonl" for number in range(5)),
        *(f"totals/part-0000{number}.parquet" for number in range(2)),
    ]
    assert verify_output(str(output)).problems == []
    check_no_temporary_files(output)
