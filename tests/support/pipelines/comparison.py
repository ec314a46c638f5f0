"""Running one pipeline on both paths, with random numbers of tasks, and comparing the results with DuckDB's."""

import dataclasses
import gc
import logging
import random
import tempfile
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from itertools import product
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pyarrow as pa

import jobrunner as jr
from jobrunner.dataset.operators.tables import sorting
from jobrunner.dataset.plan import estimates
from jobrunner.dataset.rules import key_filters, optimizer
from tests.support.pipelines.nights import compare_loads
from tests.support.pipelines.scripts import Difference, Pipeline
from tests.support.pipelines.steps import generate
from tests.support.pipelines.tables import Tables

Options = dict[str, Any]
_SHARE_WITHOUT_RULES = 0.25
_BUFFER_BYTES_MIN = 65_536
_PIECE_BYTES = 16_384

# Of the runs. Their time is mostly a fixed cost per task.
_SHARE_WITH_FEWEST_TASKS = {"typed": 0.2, "python": 0.75}


def prepare_process() -> None:
    """Avoid full garbage collections and hand-overs between threads, which a long run of tiny jobs does not need."""
    gc.freeze()
    gc.set_threshold(50_000)
    pa.set_cpu_count(1)


def compare_group(seeds: list[int], kept: Path | None, checks: list[str]) -> list[tuple[int, str, str]]:
    """Run pipelines that share their tables. Return the seed and outcome of each, and a report if it differs."""
    # Small tables cannot be split as often as requested.
    logging.getLogger("jobrunner").setLevel(logging.ERROR)
    results = []
    with tempfile.TemporaryDirectory() as directory, _without_unrelated_work():
        tables = Tables(kept or Path(directory))
        for seed, check in product(seeds, checks):
            try:
                results.append((seed, CHECKS[check](seed, tables), ""))
            except Difference as difference:
                results.append((seed, difference.kind, f"{difference}\n{_origin(difference.__cause__)}"))
            except Exception as error:
                results.append((seed, f"the generator has raised {type(error).__name__}", traceback.format_exc(-6)))
    return results


def _origin(error: Any) -> str:
    """Return the end of an error's traceback, which for a failed job is that of the task."""
    if isinstance(error, jr.TaskError):
        return str(error.fields.get("traceback"))[-1_000:]
    return "".join(traceback.format_tb(error.__traceback__)[-3:])


@contextmanager
def _without_unrelated_work() -> Iterator[None]:
    """Skip what takes much of a tiny job's time and cannot change its rows. The tests call `compare` without this."""
    no_isolation = SimpleNamespace(task=nullcontext, check_remaining=_nothing)
    with (
        mock.patch("os.fsync", _nothing),
        mock.patch("jobrunner.engine.shipping.packing.pickling.refuse_table_writes", _nothing),
        mock.patch("jobrunner.client.launch.inline.Isolation", return_value=no_isolation),
        mock.patch("jobrunner.client.submission.leftovers.clean_up_leftovers", _nothing),
    ):
        yield


def _nothing(*arguments: object, **options: object) -> None:
    pass


# These tables have similar sizes.
@mock.patch.object(key_filters, "_UNFILTERED_RATIO", 0.5)
def compare(seed: int, tables: Tables) -> str:
    """Run the pipeline of a seed, and return the outcome that it had to have. Raises Difference."""
    pipeline = generate(seed, tables)
    chance = random.Random(f"run {seed}")
    typed_check = chance.choice([_to_arrow] * 6 + [_collect, _write, _write, _count])
    python_check = chance.choice([_collect] * 9 + [_count])

    for path, check in (("typed", typed_check), ("python", python_check)):
        options = _random_options(chance)
        if chance.random() < _SHARE_WITH_FEWEST_TASKS[path]:
            options = {"inline": True, "slots": 1, "mappers": 1, "reducers": 1}
        # With a limit near the size of these tables, either side of a join may be the only small one.
        bytes_max = chance.choice([0, 300, 1_000, 3_000, estimates.TABLE_BYTES_MAX])
        call = f"{check.__name__.removeprefix('_')}(**{options})  # TABLE_BYTES_MAX = {bytes_max}"
        # The partitions of a window must also span batches.
        sorted_bytes = chance.choice([1, 300, _PIECE_BYTES]) if ".over(" in pipeline.script() else _PIECE_BYTES
        with (
            pipeline.reporting(path, f"{call}, sorted batches of {sorted_bytes} bytes"),
            mock.patch.object(estimates, "TABLE_BYTES_MAX", bytes_max),
            mock.patch.object(sorting, "piece_bytes", return_value=sorted_bytes),
        ):
            _run(pipeline, path, check, options)
            if not pipeline.may_fail and chance.random() < _SHARE_WITHOUT_RULES:
                _check_without_each_rule(pipeline, path)

    if pipeline.must_fail:
        return "must fail"
    if pipeline.may_fail:
        return "may fail"
    if not pipeline.rows:
        return "no rows"
    return "rows"


CHECKS = {"duckdb": compare, "nights": compare_loads}


def _random_options(chance: random.Random) -> Options:
    settings = {"input.split_files_max": chance.choice([1, 2]), "shuffle.batch_rows_max": chance.choice([16, 16_384])}
    if chance.random() < 0.3:
        settings["shuffle.buffer_bytes_max"] = _BUFFER_BYTES_MIN
    return {
        "inline": True,
        "slots": chance.choice([1, 1, 2]),
        "mappers": chance.choice([None, 1, 1, 2, 5]),
        "reducers": chance.choice([None, 1, 2, 2, 3]),
        "settings": settings,
    }


def _run(pipeline: Pipeline, path: str, check: Callable[[Pipeline, Any, Options], None], options: Options) -> None:
    dataset = pipeline.dataset(path)
    if path == "typed":
        schema = dataset.schema
        pipeline.check_schema(schema)
        # Inference could change the values.
        if schema is None and check is not _count:
            check = _collect
    try:
        check(pipeline, dataset, options)
    except jr.TaskError:
        if not pipeline.may_fail:
            raise
        return
    if pipeline.must_fail and check is not _count:
        raise Difference("an expression should have failed", "")


def _check_without_each_rule(pipeline: Pipeline, path: str) -> None:
    """No optimization may change a row, nor even an order that DuckDB cannot predict."""
    dataset = pipeline.dataset(path)
    optimized = dataclasses.replace(pipeline, rows=dataset.collect(inline=True, slots=1), is_ordered=True)
    for rule in (*optimizer.REWRITES, *optimizer.DECISIONS):
        rewrites = [other for other in optimizer.REWRITES if other is not rule]
        decisions = [other for other in optimizer.DECISIONS if other is not rule]
        with mock.patch.multiple(optimizer, REWRITES=rewrites, DECISIONS=decisions):
            try:
                optimized.check_rows(dataset.collect(inline=True, slots=1))
            except Difference as difference:
                raise Difference(f"without {rule.__name__}: {difference.kind}", str(difference)) from None


def _collect(pipeline: Pipeline, dataset: jr.Dataset[Any], options: Options) -> None:
    pipeline.check_rows(dataset.collect(**options))


def _to_arrow(pipeline: Pipeline, dataset: jr.Dataset[Any], options: Options) -> None:
    table = dataset.to_arrow(**options)
    table.validate(full=True)
    pipeline.check_rows(table.to_pylist())
    _check_types(table, dataset.schema)


def _check_types(table: pa.Table, schema: pa.Schema) -> None:
    for found, declared in zip(table.schema, schema, strict=True):
        if found != declared:
            raise Difference(f"the schema has {declared.type}, the result {found.type}", f"{found}\n{declared}")


def _write(pipeline: Pipeline, dataset: jr.Dataset[Any], options: Options) -> None:
    """Check a written output, for which shuffles partition by hash instead of by range."""
    with tempfile.TemporaryDirectory() as directory:
        dataset.write(f"{directory}/out", "arrow", **options)
        table = pa.table(jr.open_output(f"{directory}/out"))
        pipeline.check_rows(table.to_pylist(), is_ordered=False)
        _check_types(table, jr.Arrow().stored_schema(dataset.schema))


def _count(pipeline: Pipeline, dataset: jr.Dataset[Any], options: Options) -> None:
    count = dataset.count(**options)
    if count != len(pipeline.rows):
        raise Difference("wrong count", f"found {count}, expected {len(pipeline.rows)}")
