"""A top-level call that writes a table is refused if workers would repeat it."""

import sys
from pathlib import Path

import pytest

from jobrunner import SpecError
from jobrunner.cli.target import load_target
from jobrunner.engine.program.checks.table_writes import refuse_table_writes
from jobrunner.engine.program.sources import ModuleSource
from jobrunner.engine.shipping.packing.local_modules import local_files
from jobrunner.testing import run_inline


def check(**sources: str) -> None:
    modules = [ModuleSource(name, f"{name}.py", text.encode(), was_imported=True) for name, text in sources.items()]
    refuse_table_writes(modules, ["job"], local_files)


@pytest.mark.parametrize(
    "statement",
    [
        "frame.to_csv('a')",
        "frame.to_parquet(path='a')",
        "write_table(table, 'a')",
        "if missing: pq.write_to_dataset(table, 'a')",
        "class Setup: frame.lazy().sink_ndjson('a')",
        "[frame.to_csv(name) for name in names]",
        "result = frame.write_delta('a')",
        "result = write_deltalake('a', frame)",
        "count = frame.to_sql('a', connection)",
        "table = catalog.load_table('a'); table.append(frame)",
        "catalog.create_table('a', schema).overwrite(frame)",
        "DeltaTable('a').merge(frame, 'id').when_not_matched_insert_all().execute()",
        "if __name__ != '__main__': frame.to_csv('a')",
    ],
)
def test_write_is_refused_with_its_line(statement: str) -> None:
    with pytest.raises(SpecError, match=r"job\.py, line 2: \w+\(\) writes a table .* under `if __name__"):
        check(job=f"import os\n{statement}")


@pytest.mark.parametrize(
    "statement",
    [
        "if __name__ == '__main__': frame.to_csv('a')",
        "if __name__ == '__main__' and missing: frame.to_csv('a')",
        "def save(): frame.to_csv('a')",
        "job = Job(map=lambda frame: frame.to_csv('a'))",
        "TEXT = frame.to_csv(index=False)",
        "TABLE = dataset.to_table(['a'])",
        "HEADER = to_csv(['a'])",
        "TEXT = frame.to_csv(None)",
        "frame.to_csv(sys.stdout)",
        "table = catalog.load_table('a'); rows = []; rows.append(table.scan().to_arrow())",
        "rates = load_table('a'); rates.update(EUR=1)",
    ],
)
def test_other_calls_are_accepted(statement: str) -> None:
    check(job=statement)


def test_only_modules_that_workers_import_count() -> None:
    check(job="if __name__ == '__main__': import data", data="frame.to_csv('a')")
    with pytest.raises(SpecError, match=r"data\.py, line 1"):
        check(job="import helper", helper="from data import frame", data="frame.to_csv('a')")


def test_submission_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    lines = ["import jobrunner", "def write_csv(path): pass", "write_csv('a')", "job = jobrunner.Job(map=str.split)"]
    (tmp_path / "writing_job.py").write_text("\n".join(lines))
    try:
        with pytest.raises(SpecError, match=r"writing_job\.py, line 3: write_csv"):
            run_inline(load_target(str(tmp_path / "writing_job.py")).job, [])
    finally:
        sys.modules.pop("writing_job", None)
