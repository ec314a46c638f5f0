"""Repeats of a job with a `job_id`, inline and with a directory as the output."""

import contextlib
import json
import shutil
from pathlib import Path
from typing import Any

import pytest

import jobrunner as jr
from jobrunner.client.submission import repeats
from jobrunner.client.submission.idle_runs import IdleRun
from jobrunner.client.submission.requests import make_request
from jobrunner.commit.directory.committer import DirectoryCommitter
from jobrunner.commit.directory.publish import Publisher
from jobrunner.protocol.run_report import as_repeat
from jobrunner.support.settings.structs import OutputSection, Settings


def number(line: str) -> list[tuple[str, int]]:
    return [(line, int(line))]


def doubled(line: str) -> list[tuple[str, int]]:
    return [(line, 2 * int(line))]


JOB = jr.Job(map=number, on_error="skip")


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("in.txt").write_text("1\nx\n3\n")


def run(job: jr.Job = JOB, **options: Any) -> jr.JobResult:
    return job.run(**{"input": "in.txt", "output": "out", "job_id": "night 1", "inline": True, **options})


def test_repeat_has_the_original_report_even_without_its_input(caplog: pytest.LogCaptureFixture) -> None:
    first = run()
    assert json.loads(first.report.to_json()) == {
        "outcome": "committed",
        "job_id": "night 1",
        "committed_by": first.id,
        "output": str(Path("out").resolve()),
        "table_version": None,
        "rows_read": 3,
        "rows_inserted": 2,
        "rows_updated": 0,
        "rows_deleted": 0,
        "rows_rejected": 1,
        "cache_hits": 0,
        "cache_calls": 0,
    }
    Path("in.txt").unlink()
    caplog.clear()
    again = run(output="./out/")
    assert again.id != first.id and again.report == as_repeat(first.report)
    assert list(again.results()) == ["1\t1", "3\t3"]
    assert len(caplog.messages) == 1 and "'night 1' was already committed" in caplog.text


@pytest.mark.parametrize(
    ("options", "reason"),
    [({"input": "./in.txt"}, "input paths"), ({"params": {"day": 2}}, "parameters"), ({"limit": 1}, "limit")],
)
def test_other_work_with_a_committed_key_is_refused(options: dict[str, Any], reason: str) -> None:
    first = run()
    with pytest.raises(jr.SpecError, match=f"job_id: 'night 1' was committed .* {reason}"):
        run(mode="overwrite", **options)
    assert jr.open_output("out").job == first.id


@pytest.mark.parametrize(
    ("read", "text"), [(jr.read_json, '{"a": 1}\n{\n{"a": 2}\n'), (jr.read_csv, "a,b\n1,2\n1,2,3\n3,4\n")]
)
def test_unreadable_records_count_as_read_and_rejected(read: Any, text: str) -> None:
    Path("in.txt").write_text(text)
    report = read("in.txt").write_parquet("out", inline=True, settings={"input.bad_records": "keep"}).report
    assert (report.job_id, report.rows_read, report.rows_inserted, report.rows_rejected) == (None, 3, 2, 1)


def test_other_code_only_warns(caplog: pytest.LogCaptureFixture) -> None:
    run()
    assert list(run(jr.Job(map=doubled), mode="overwrite").results()) == ["1\t1", "3\t3"]
    assert "committed with other code" in caplog.text


def test_key_belongs_to_one_output_and_its_current_content() -> None:
    run()
    assert run(output="other").report.outcome == "committed"
    assert run(job_id="night 2", mode="overwrite").report.outcome == "committed"
    assert run(mode="overwrite").report.outcome == "committed"


def test_failed_job_runs_again() -> None:
    with pytest.raises(jr.TaskError):
        run(jr.Job(map=number))
    assert run(params={"fixed": True}).report.outcome == "committed"


@pytest.mark.parametrize("mode", ["error", "overwrite"])
@pytest.mark.parametrize("params", [{}, {"day": 2}], ids=["same job", "other job"])
def test_loser_of_a_race_succeeds_only_if_it_is_the_same_job(
    monkeypatch: pytest.MonkeyPatch, mode: str, params: dict[str, int]
) -> None:
    publish = DirectoryCommitter.publish
    winners = []

    def overtaken(*arguments: Any) -> Any:
        monkeypatch.setattr(DirectoryCommitter, "publish", publish)
        winners.append(run(params=params))
        return publish(*arguments)

    monkeypatch.setattr(DirectoryCommitter, "publish", overtaken)
    if params:
        with pytest.raises(jr.TaskError, match="has committed the same job_id"):
            run(mode=mode)
    else:
        assert run(mode=mode).report == as_repeat(winners[0].report)
    assert jr.open_output("out").job == winners[0].id
    assert sorted(path.name for path in Path().iterdir()) == ["in.txt", "out"]


@pytest.fixture
def interrupted(home: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """A run that has stopped after writing COMMIT.json."""

    def interrupt(*arguments: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(Publisher, "_fill_final", interrupt)
        with pytest.raises(KeyboardInterrupt):
            run()


def test_interrupted_commit_that_has_lost_a_file_runs_again(interrupted: None) -> None:
    next(Path().rglob("_part-*")).unlink()
    assert run().report.outcome == "committed"


@pytest.mark.parametrize("lock", ["", "zookeeper://host:2181"])
def test_interrupted_commit_is_finished_unless_it_needs_a_lock(interrupted: None, lock: str) -> None:
    request = make_request(JOB, input="in.txt", output="out", job_id="night 1")
    with contextlib.suppress(IdleRun):
        with repeats.unless_repeated(request, Settings(output=OutputSection(external_lock=lock))):
            assert lock
    assert Path("out").exists() == (not lock)


def test_commit_just_after_the_lookup_is_not_an_existing_output(monkeypatch: pytest.MonkeyPatch) -> None:
    first = run()
    find = repeats._find_commit
    finders = iter([lambda *_: None, find])
    monkeypatch.setattr(repeats, "_find_commit", lambda request, settings: next(finders)(request, settings))  # noqa: PLW0108
    assert run().report == as_repeat(first.report)


def test_dataset_is_repeated_without_its_files(caplog: pytest.LogCaptureFixture) -> None:
    """Without files, it has no schema and compiles to other stages, which must not count as other code."""
    Path("in").mkdir()
    Path("in/a.csv").write_text("k,n\na,1\na,2\nb,3\n")

    def load(least: int) -> jr.RunReport:
        rows = jr.read_csv("in").with_columns(least=jr.lit(least))
        totals = rows.groupby("k").aggregate(total=jr.Sum("n")).sort("k").map(lambda row: row)
        return totals.write_parquet("out", job_id="night 1", inline=True).report

    first = load(1)
    assert (first.rows_read, first.rows_inserted) == (3, 2)
    shutil.rmtree("in")
    assert load(1) == as_repeat(first) and "other code" not in caplog.text
    assert load(2) == as_repeat(first) and "other code" in caplog.text
