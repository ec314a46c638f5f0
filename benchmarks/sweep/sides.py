"""The timed programs. Like a user's program, each imports only the module that has its task."""

from importlib import import_module
from pathlib import Path

from benchmarks.runner.definition import Trial
from benchmarks.sweep.entries import ENTRIES, OUTPUT, Entry


def _entry(trial: Trial) -> Entry:
    module, _, _ = trial.workload.partition(".")
    import_module(f"benchmarks.sweep.{module}")
    return ENTRIES[trial.workload]


def with_jobrunner(trial: Trial) -> None:
    _save(_entry(trial).ours())


def with_peer(trial: Trial) -> None:
    peer = _entry(trial).peer
    if isinstance(peer, str):
        import duckdb

        trial.output.mkdir()
        duckdb.sql(f"copy ({peer}) to '{OUTPUT}/part.parquet'")
    else:
        _save(peer())


def _save(result: object) -> None:
    if result is None:
        return
    if hasattr(result, "write_parquet"):
        result.write_parquet(OUTPUT)
        return
    Path(OUTPUT).mkdir()
    if hasattr(result, "to_batches"):
        from pyarrow import parquet

        parquet.write_table(result, Path(OUTPUT, "part.parquet"))
    else:
        Path(OUTPUT, "part").write_text(f"{result}\n")
