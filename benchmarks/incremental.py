"""Benchmark of incremental input: finding a few new files among many that a table has loaded, against listing them.

    python -m benchmarks.incremental DATA_DIR [--loaded 1000000] [--new 100] [--nights 365] [--rounds 5]

`listing` is the listing that every job makes of its input. `finding` is all that a submission does to get from an
incremental dataset to the new files and their stages, including that listing. Both run in this process, in turns, on a
warm cache. The table's record is built from one large load and `--nights` small ones, whose files are not parsed.
The files are generated in DATA_DIR on first use.
"""

import argparse
import os
import random
import statistics
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from uuid import uuid4

import jobrunner as jr
from jobrunner.client.submission.incremental import with_new_files
from jobrunner.client.submission.preparation import make_request
from jobrunner.commit.lakehouse.loaded_files import LOADED, encode_files, tidy_record, write_segment
from jobrunner.data.formats.lakehouse.formats import load_snapshot
from jobrunner.data.formats.lakehouse.table import JobMark, TableChange
from jobrunner.data.storage.listing import list_inputs
from jobrunner.support.ids import job_id_from_number
from jobrunner.support.settings.structs import Settings
from jobrunner.support.spec.plan_values import InputFile

_DIRECTORY_FILES = 1_000


def _generate(landing: Path, count: int) -> None:
    done = landing / "_GENERATED"
    if done.exists():
        return
    for number in range(count):
        directory = landing / f"{number // _DIRECTORY_FILES:05d}"
        if number % _DIRECTORY_FILES == 0:
            directory.mkdir(parents=True, exist_ok=True)
        (directory / f"events-{number:09d}.csv").write_text(f"id\n{number}\n")
    done.touch()


def _record(table: str, loads: Sequence[Sequence[InputFile]]) -> None:
    """Commit each load to the table's record as a publisher would, and print what that has cost."""
    address = jr.Delta().address(table)
    written = []
    for number, files in enumerate(loads, 1):
        job = job_id_from_number(number)
        snapshot = load_snapshot(address)
        before = _segment_sizes(table)
        versions = write_segment(table, snapshot, job, encode_files(files, base=None), replaces=False)
        written.append(sum(size for path, size in _segment_sizes(table).items() if path not in before))
        snapshot.commit(JobMark(job, "committed", uuid4()), TableChange("append", [], versions=versions))
        tidy_record(address, job)
    sizes = _segment_sizes(table)
    print(f"record   {sum(sizes.values()):,} bytes in {len(sizes)} segments")
    print(f"a night  writes {statistics.median(written[1:]):,.0f} bytes of it, and at most {max(written[1:]):,}")


def _segment_sizes(table: str) -> dict[Path, int]:
    return {path: path.stat().st_size for path in Path(table, LOADED).glob("*/*")}


def _count_new(landing: Path, table: str) -> int:
    job = jr.read_csv(landing, incremental=True).to_job(jr.Delta(mode="append"))
    new_files = with_new_files(make_request(job, output=table), Settings()).new_files
    assert new_files is not None
    return new_files.count


def _timed_s(count: Callable[[], int], *, expected: int) -> float:
    started = time.perf_counter()
    found = count()
    elapsed_s = time.perf_counter() - started
    assert found == expected, (found, expected)
    return elapsed_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--loaded", type=int, default=1_000_000)
    parser.add_argument("--new", type=int, default=100)
    parser.add_argument("--nights", type=int, default=365)
    parser.add_argument("--rounds", type=int, default=5)
    asked = parser.parse_args()
    first_load = asked.loaded - asked.nights * asked.new
    if asked.nights < 1 or first_load < 1:
        parser.error("--nights must be at least 1, and --loaded more than --nights times --new")

    total = asked.loaded + asked.new
    landing = asked.data / f"landing-{total}"
    _generate(landing, total)
    files = list(list_inputs([str(landing)]).files)
    random.Random(0).shuffle(files)  # New files have neither the last names nor the latest times.
    nights = [files[start : start + asked.new] for start in range(first_load, asked.loaded, asked.new)]
    with tempfile.TemporaryDirectory(dir=asked.data) as home:
        table = os.path.realpath(f"{home}/table")
        jr.from_items([{"id": -1}]).write_delta(table, inline=True)
        _record(table, [files[:first_load], *nights])
        del files
        listing_s = []
        finding_s = []
        for _ in range(asked.rounds):
            listing_s.append(_timed_s(lambda: len(list_inputs([str(landing)]).files), expected=total))
            finding_s.append(_timed_s(lambda: _count_new(landing, table), expected=asked.new))
    print(f"listing  {statistics.median(listing_s):.2f} s for {total:,} files")
    print(f"finding  {statistics.median(finding_s):.2f} s for the {asked.new:,} new ones")
    print(f"ratio    {statistics.median(finding_s) / statistics.median(listing_s):.2f} (the target is at most 2)")


if __name__ == "__main__":
    main()
