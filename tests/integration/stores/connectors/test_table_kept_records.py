"""The bad records that jobs keep at a Delta or Iceberg table: those of committed jobs, and no others."""

import signal
from pathlib import Path
from typing import Any

import pytest

import jobrunner as jr
from jobrunner.lakehouse.commit.maintenance import TableLocation
from tests.integration.stores.connectors.test_table_commits import lake  # noqa: F401 - a fixture
from tests.support.formats.tables import Lake, Process

# ruff: noqa: F811


def load(lake: Lake, texts: list[str], mode: str = "append", **options: Any) -> jr.JobResult:
    rows = jr.from_items(texts).map(lambda text: {"n": int(text)}, on_error="keep")
    return rows.distinct().write(lake.name, lake.format(mode=mode), inline=True, slots=2, **options)


def kept(lake: Lake) -> list[tuple[str, Any]]:
    records = jr.open_output(lake.name, name="bad_records", format=lake.format())
    return [(one["job_id"], one["record"]) for one in records]


class Load:
    """A job to run in another process."""

    def __init__(self, lake: Lake, texts: list[str]) -> None:
        self._lake = lake
        self._texts = texts

    def __call__(self) -> None:
        load(self._lake, self._texts)


@pytest.mark.parametrize("lake", ["delta-disk", "iceberg-disk", "delta-s3"], indirect=True)
@pytest.mark.ci_cases("*-disk")
def test_table_has_kept_records_of_all_committed_jobs(lake: Lake, tmp_path: Path) -> None:
    load(lake, ["1"])
    assert kept(lake) == []

    for _ in range(2):
        assert load(lake, ["2", "a"], job_id="night 1").report.rows_rejected == 1
    with pytest.raises(jr.TaskError, match="max_error_rate"):
        load(lake, ["3", "b"], max_error_rate=0.1)

    (tmp_path / "in.jsonl").write_text('{"n": 4}\n{c\n')
    options: dict[str, Any] = {"settings": {"input.bad_records": "keep"}, "inline": True}
    second = jr.read_json(tmp_path / "in.jsonl").write(lake.name, lake.format(mode="overwrite"), **options)
    if lake.kind == "delta":
        assert lake.table().vacuum(retention_hours=0, enforce_retention_duration=False, dry_run=False, full=True)

    assert TableLocation(lake.location).leftovers() == []
    assert kept(lake) == [("night 1", "a"), (second.id, "{c")]
    assert lake.rows() == [{"n": 4}]
    assert [one["record"] for one in jr.open_output(lake.location, name="bad_records")] == ["a", "{c"]

    records = jr.open_output(lake.location, name="bad_records")
    table = records.arrow().to_table()
    assert table["record"].to_pylist() == ['"a"', '"{c"'] and table.column_names == records.columns
    assert sum(part.records for part in records.parts) == 2
    lake.assert_clean()


@pytest.mark.parametrize(
    ("lake", "step"),
    [("delta-disk", "before"), ("delta-disk", "after"), ("iceberg-disk", "before"), ("iceberg-disk", "after")],
    indirect=["lake"],
)
@pytest.mark.ci_cases("delta-disk-before", "iceberg-disk-after")
def test_kept_records_appear_with_the_rows_although_publisher_dies(lake: Lake, step: str) -> None:
    load(lake, ["1", "a"])
    assert Process(Load(lake, ["2", "b"]), f"table.publish.{step}=kill").wait() == -signal.SIGKILL
    expected = {"before": ["a"], "after": ["a", "b"]}[step]
    assert [record for _, record in kept(lake)] == expected and len(lake.rows()) == len(expected)
    location = TableLocation(lake.location)
    (leftover,) = location.leftovers()
    location.delete(leftover)
    assert [record for _, record in kept(lake)] == expected
    assert sum("/bad_records/" in path for path in lake.files()) == len(expected)
    lake.assert_clean()
