"""The runner of benchmarks/, and the figures that it publishes."""

import sys
from collections.abc import Sequence
from datetime import date
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import jobrunner as jr
from benchmarks.faults.outcome import NEW_OUTPUT, Outcome, View, read_view
from benchmarks.faults.tables import full_tables
from benchmarks.jobs import wordcount
from benchmarks.runner import rounds
from benchmarks.runner.catalog import MODULES, benchmark_named
from benchmarks.runner.definition import ROOT, BenchmarkError, Side, Trial
from benchmarks.runner.installation import Installation
from benchmarks.runner.pages import PAGE, TABLE, generated_files, report
from benchmarks.runner.records import Machine, Record, load_records
from benchmarks.sweep import large as sweep
from benchmarks.sweep.entries import LEFT_OUT


def test_tables_and_chart_match_the_records() -> None:
    for path, text in generated_files().items():
        assert path.read_text() == text, "run `python -m benchmarks pages`"


def test_every_benchmark_has_a_record_and_a_table() -> None:
    assert set(load_records()) == set(MODULES)
    assert set(TABLE.findall(PAGE.read_text())) == set(MODULES)


def test_command_below_a_table_repeats_its_record() -> None:
    for name, record in load_records().items():
        benchmark = benchmark_named(name)
        assert record.size == benchmark.size, name
        assert list(record.sides) == [side.name for side in benchmark.sides], name


def test_sweep_times_every_source_operation_and_writer() -> None:
    methods = {name for kind in (jr.Dataset, jr.GroupedDataset) for name in dir(kind) if not name.startswith("_")}
    sources = {name for name in jr.__all__ if name.startswith(("read", "from_"))} - {"from_epoch"}
    bases = (jr.InputFormat, jr.OutputFormat, jr.Aggregate)
    classes = {name for name in jr.__all__ if isinstance(kind := getattr(jr, name), type) and issubclass(kind, bases)}
    public = methods | sources | classes - {"InputFormat", "FileInputFormat", "OutputFormat", "Aggregate"}

    covered = {name for entry in sweep.ENTRIES.values() for name in entry.covers}
    assert public - covered == set(LEFT_OUT)


def test_sweep_shows_the_worst_ratio_first() -> None:
    seconds = {"even": (3, 3), "short": (1, 0.25), "good": (1, 4)}
    samples = {name: {"jobrunner": [ours], "Peer": [peer]} for name, (ours, peer) in seconds.items()}

    summary, entries = sweep.tabulate(samples, ["jobrunner", "Peer"])

    assert [row[0] for row in entries[1:]] == ["short", "even", "good"]
    assert [row[1:] for row in summary[1:]] == [["3", "1.00", "4.00", "0.75"], ["2", "0.50", "1.00", "0.00"]]


def test_table_shows_medians_ratios_and_the_winner() -> None:
    samples = {"sort": {"jobrunner": [2, 9, 3], "fast": [1, 1.5, 2], "slow": [300]}}
    record = Record(
        commit="abc",
        date=date(2026, 1, 2),
        machine=Machine(processor="Z80", cpus=1, memory_gib=1, linux="6", python="3"),
        size=1,
        unit="MiB",
        rounds=3,
        sides={"jobrunner": {}, "fast": {}, "slow": {}, "absent": {}},
        samples=samples,
    )
    row = report("sort", record).splitlines()[2]
    assert [cell.strip() for cell in row.split("|")[1:-1]] == ["sort", "3.00", "**1.50** (2.00×)", "300† (0.01×)", ""]


@pytest.mark.parametrize(
    ("fault", "ids", "cell"),
    [
        ("driver-late", [*range(-400, 0), *range(100), *range(40)], "**old + 25% new + 10% duplicated**"),
        ("driver-late", range(-400, 0), "old"),
        ("driver-late", range(400), "new"),
        ("driver-late", range(399), "**99% new**"),
        ("driver-late", [], "**nothing**"),
        ("map-only", [], "nothing"),
    ],
)
def test_fault_table_marks_what_a_reader_must_not_see(
    fault: str, ids: Sequence[int], cell: str, tmp_path: Path
) -> None:
    pq.write_table(pa.table({"id": pa.array(ids, pa.int64())}), tmp_path / "part.parquet")
    view = read_view(tmp_path, rows=400, is_delta=False)
    figures = Outcome(after_fault=view, at_end=NEW_OUTPUT, repeated=12.4).figures(fault)

    views, repeats = full_tables({label: {"system": [value]} for label, value in figures.items()}, ["system"])

    assert (views[1], repeats[1]) == (["system", cell], ["system", "12%"])


def test_fault_table_shows_a_loss_in_one_round_of_three() -> None:
    good = Outcome(after_fault=View(), at_end=NEW_OUTPUT, repeated=0).figures("map-only")
    bad = Outcome(after_fault=View(unreadable=100), at_end=View(new=25), repeated=0).figures("map-only")
    samples = {label: {"system": [good[label], bad[label], good[label]]} for label in good}

    views, repeats = full_tables(samples, ["system", "other"])

    assert views[1:] == [["system", "nothing or **an error**"], ["other", "no worker process"]]
    assert repeats[1] == ["system", "0% or 0%, **and then 25% new**"]


@pytest.mark.extended
def test_side_with_another_answer_fails_the_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # It would wait for the files of all other tests.
    monkeypatch.setattr("os.sync", lambda: None)
    (tmp_path / "data").mkdir()
    installation = Installation(python=Path(sys.executable), versions={})
    sides = [rounds.InstalledSide(Side(name, wordcount.with_pool), installation) for name in ("right", "wrong")]
    answers = iter([1, 2])
    benchmark = wordcount.BENCHMARK._replace(answer=lambda trial: next(answers))
    trial = Trial(workload="python", size=0, data=tmp_path / "data", output=tmp_path / "trial/output")
    with pytest.raises(BenchmarkError, match="wrong gave 2, but right gave 1"):
        rounds._run_rounds(benchmark, sides, trial, ROOT)
