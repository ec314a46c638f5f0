"""Entries for map and reduce jobs, beside a process pool. Each runs as a `Job`, and through `jobrunner run`."""

import os
import sys
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

from benchmarks.runner import peers
from benchmarks.runner.definition import CPUS
from benchmarks.sweep import job_functions as functions
from benchmarks.sweep import scripts
from benchmarks.sweep.data import CATALOG
from benchmarks.sweep.entries import ENTRIES, OUTPUT, Entry, Program, Result, entry


def _as_job(target: str, options: dict[str, str]) -> None:
    from benchmarks.sweep import targets

    targets.run(target, output=OUTPUT, **options)


def _as_command(target: str, options: dict[str, str]) -> None:
    flags = [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]
    peers.become_jobrunner("run", f"benchmarks.sweep.targets:{target}", f"--output={OUTPUT}", *flags)


def _add(name: str, target: str, peer: Program, *, covers: str = "", result: Result = "lines", **options: str) -> None:
    for suffix, run in (("", _as_job), ("_command", _as_command)):
        ENTRIES[f"jobs.{name}{suffix}"] = Entry(partial(run, target, options), peer, tuple(covers.split()), result)


def _sum_parts(mapper: scripts.Mapper, format: str) -> None:
    scripts.sum_by_key(mapper, scripts.parts(format))


def _sum_delta() -> None:
    scripts.sum_by_key(functions.cents_by_country, scripts.delta_files("some.delta"))


def _sum_iceberg() -> None:
    scripts.sum_by_key(functions.cents_by_country, scripts.iceberg_files("shop.some"))


def _sorted_cheapest(customer: str, purchases: list[tuple[int, str]]) -> scripts.Pairs:
    return functions.cheapest(customer, sorted(purchases))


def _sorted_pairs(path: Path) -> list[tuple[str, str]]:
    return sorted(chain.from_iterable(map(functions.note_and_customer, scripts.records(path))))


def _sort_script() -> None:
    runs = scripts.pool_map(_sorted_pairs, scripts.parts("text"))
    scripts.write_pairs(sorted(chain.from_iterable(runs)))


def _all_parsed(lines: Iterable[str]) -> Iterator[dict[str, Any]]:
    return chain.from_iterable(map(functions.parsed, lines))


def _parse_script(format: str) -> None:
    scripts.transform_files(_all_parsed, scripts.parts("text"), format)


def _add_formats() -> None:
    for format in ("csv", "jsonl", "parquet", "orc", "arrow", "avro"):
        peer = partial(_sum_parts, functions.cents_by_country, format)
        _add(f"reads_{format}", "totals", peer, input=f"parts/{format}", input_format=format)
    _add("reads_delta", "totals", _sum_delta, input="some.delta", input_format="delta")
    _add("reads_iceberg", "totals", _sum_iceberg, input="shop.some", input_format=f"iceberg:catalog={CATALOG['uri']}")
    fixed_script = partial(_sum_parts, functions.fixed_country, "fixed")
    _add("reads_fixed", "fixed", fixed_script, covers="FixedLength", input="parts/fixed")
    _add("reads_warc", "pages", partial(_sum_parts, functions.page_size, "warc"), covers="Warc", input="parts/warc")

    results: dict[str, Result] = {"csv": "csv", "jsonl": "json", "parquet": "parquet", "arrow": "arrow", "avro": "avro"}
    for format, result in results.items():
        peer = partial(_parse_script, format)
        _add(f"writes_{format}", "rows", peer, result=result, input="parts/text", output_format=format)


def _add_classics() -> None:
    count_script = partial(_sum_parts, functions.words, "text")
    _add("word_count", "word_count", count_script, input="parts/text")
    _add("combiner", "combiner", count_script, input="parts/text")
    _add(
        "sort_values",
        "sort_values",
        lambda: scripts.map_reduce(functions.purchase, _sorted_cheapest, scripts.parts("text")),
        input="parts/text",
    )
    _add("total_order", "total_order", _sort_script, covers="Identity", input="parts/text")


_add_formats()
_add_classics()

_PROGRAMS = Path(__file__).parents[1] / "jobs/scripts"
_MAPPER = f"{sys.executable} {_PROGRAMS / 'mapper.py'}"
_REDUCER = f"{sys.executable} {_PROGRAMS / 'reducer.py'}"


def _pipeline_script() -> None:
    """Run a mapper and `sort` for each file in parallel, and one reducer after a merge."""
    Path(OUTPUT).mkdir()
    maps = [f"{_MAPPER} < {path} | LC_ALL=C sort > run-{path.name}" for path in scripts.parts("text")]
    scripts.pool_map(os.system, maps)
    os.system(f"LC_ALL=C sort -m run-* | {_REDUCER} > {OUTPUT}/part")


@entry(_pipeline_script, result="lines")
def streaming_command() -> None:
    programs = ["-mapper", _MAPPER, "-reducer", _REDUCER, "-numReduceTasks", CPUS]
    peers.become_jobrunner("streaming", "-input", "parts/text", "-output", OUTPUT, *programs)
