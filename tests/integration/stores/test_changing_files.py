"""Loads of files that their producers rename, compress, rewrite and delete."""

import gzip
import os
import shutil
import sqlite3
import subprocess
import uuid
from contextlib import closing, suppress
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import jobrunner as jr
from jobrunner.lakehouse.commit.directory import open_directory
from jobrunner.lakehouse.loads import fingerprints
from jobrunner.support.errors import SpecError
from tests.support.formats.tables import Lake
from tests.support.programs.logrotate import rotate


def parse(line: str) -> list[dict[str, int]]:
    return [] if line.startswith("#") else [{"n": int(line)}]


class Landing:
    """Text files with serial numbers, and the table that they are loaded into."""

    def __init__(self, home: Path, kind: str = "delta") -> None:
        self.path = home / "landing"
        self.path.mkdir()
        self.url = str(self.path)
        self.lake = Lake(kind, home)
        self.written = list[int]()
        self._times_ns = count(1_700_000_000_123_456_789, 10**9)
        self._server_logs = list[tuple[int, int]]()  # The number and the time of each day's log, from the newest.

    def append(self, name: str, *, header: str = "", time_ns: int = 0) -> Path:
        path = self.path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        self.written.append(len(self.written))
        with path.open("a") as file:
            file.write(f"{header}{self.written[-1]}\n")
        os.utime(path, ns=(0, time_ns or next(self._times_ns)))
        return path

    def rotate_on_server(self) -> None:
        self.written.append(len(self.written))
        self._server_logs.insert(0, (self.written[-1], next(self._times_ns)))

    def copy_from_server(self, *, kept: int, copied: int | None = None) -> None:
        """Copy the server's `kept` logs as `rsync -a` does, in the order of their names. Stop after `copied` files."""
        logs = dict(enumerate(self._server_logs[:kept], start=1))
        (self.path / "mirror").mkdir(exist_ok=True)
        for age in sorted(logs, key=str)[:copied]:
            number, time_ns = logs[age]
            text = f"{number}\n".encode()
            path = self.path / "mirror" / ("log.1" if age == 1 else f"log.{age}.gz")
            path.write_bytes(text if age == 1 else gzip.compress(text, mtime=0))
            os.utime(path, ns=(0, time_ns))

    def run(self, command: str) -> None:
        subprocess.run(command, shell=True, cwd=self.path, check=True)

    def load(self, pattern: str = "", **options: Any) -> list[int]:
        rows = jr.read_text(f"{self.url}/{pattern}", incremental=True, **options).flat_map(parse)
        rows.write(self.lake.name, self.lake.format(mode="append"), inline=True)
        return sorted(row["n"] for row in self.lake.rows())


@pytest.fixture
def landing(tmp_path: Path) -> Landing:
    return Landing(tmp_path)


@pytest.mark.parametrize("copying", ["nocreate", "copytruncate"])
@pytest.mark.parametrize("compression", ["compress delaycompress", "compress", "nocompress"])
@pytest.mark.parametrize("naming", ["nodateext", "dateext"])
@pytest.mark.ci_cases("*-compress delaycompress-nocreate", "nodateext-compress-copytruncate")
def test_rotated_logs_load_once(landing: Landing, naming: str, compression: str, copying: str) -> None:
    # The loads miss one night, and later two, which leaves none of the loaded files. Some days have no requests.
    for night in range(12):
        (landing.path / "log").touch()
        if night not in (2, 9, 10):
            os.utime(landing.append("log"))
        rotate(landing.path / "log", night, [naming, copying, *compression.split()])
        if night not in (3, 6, 7):
            assert landing.load("log[.-]*") == landing.written


@pytest.mark.parametrize("header", ["", "#" * (3 << 20) + "\n"], ids=["small", "large"])
def test_only_equal_content_is_the_same_file(landing: Landing, header: str) -> None:
    landing.append("a", header=header, time_ns=10**18)
    landing.append("b", header=header, time_ns=10**18)
    landing.load()
    landing.run("rm a && gzip b")
    landing.append("c", header=header, time_ns=10**18)
    assert landing.load() == [0, 1, 2]


@pytest.mark.parametrize("command", ["cp -p a b", "cp a b && rm a", "cp -p a b && mv a c"])
def test_other_delivery_with_equal_content_loads(landing: Landing, command: str) -> None:
    landing.append("a")
    landing.load()
    landing.run(command)
    assert landing.load("[bc]") == [0, 0]


def test_renamed_file_is_opened_once_and_frees_its_path(landing: Landing, monkeypatch: pytest.MonkeyPatch) -> None:
    landing.append("day=1/a")
    landing.load()
    landing.run("cd day=1 && mkdir done && mv a done && bzip2 done/a")
    assert landing.load() == [0]
    with monkeypatch.context() as patch:
        patch.delattr(fingerprints, "open_input")
        assert landing.load() == [0]
    landing.append("day=1/a")
    assert landing.load() == [0, 1]


@pytest.mark.parametrize(
    ("name", "command", "reason"),
    [
        ("a", "gzip -k a", "may be a copy"),
        ("a", "gzip a && touch a.gz", "may be a copy"),
        ("a", "mv a b && echo '#' >> b && gzip b", "has grown"),
        ("a.1", "echo '+0' > a.1", "had 2 bytes"),
        ("day=1/a", "mv day=1 day=2", "partition differs"),
        ("day=1/a", "cp day=1/a day=1/b && rm day=1/a", "day=1 was rewritten"),
        ("day=1/x/a", "cp -r day=1/x day=1/y && rm -r day=1/x", "day=1 was rewritten"),
        ("a", "cp a b && rm a && touch _SUCCESS", "landing was rewritten"),
    ],
)
def test_likely_copy_is_changed_input(landing: Landing, name: str, command: str, reason: str) -> None:
    landing.append(name)
    landing.load()
    landing.run(command)
    assert landing.load(on_changed="skip") == [0]
    with pytest.raises(SpecError, match=reason):
        landing.load()
    assert landing.load(on_changed="load") == landing.load() == [0, 0]


@pytest.mark.parametrize("command", ["echo '#' >> log.1", "sed -i s/^/+/ log.1"])
def test_skipped_log_stays_skipped_while_it_rotates(landing: Landing, command: str) -> None:
    for night in range(6):
        if night == 2:
            landing.run(command)
        landing.append("log")
        rotate(landing.path / "log", night, ["compress", "delaycompress"])
        assert landing.load("log.*", on_changed="skip") == landing.written


@pytest.mark.parametrize("on_changed", ["fail", "skip"])
@pytest.mark.parametrize(("kept", "copied"), [(kept, copied) for kept in (7, 11) for copied in range(kept)])
@pytest.mark.ci_cases("7-3-fail", "11-2-fail", "11-5-skip")
def test_load_during_a_copy_doubles_nothing(landing: Landing, kept: int, copied: int, on_changed: str) -> None:
    """With 7 files, a day has no name for a while. With 11, one is both log.9.gz and log.10.gz."""
    for _ in range(kept):
        landing.rotate_on_server()
    landing.copy_from_server(kept=kept)
    landing.load()

    landing.rotate_on_server()
    landing.copy_from_server(kept=kept, copied=copied)
    with suppress(SpecError):
        landing.load(on_changed=on_changed)

    landing.rotate_on_server()
    landing.copy_from_server(kept=kept)
    assert landing.load() == landing.written


@pytest.mark.parametrize(("missed", "copied"), [(missed, copied) for missed in (2, 5, 10) for copied in range(14)])
@pytest.mark.ci_cases("10-12")
def test_load_during_a_late_copy_blocks_no_later_load(landing: Landing, missed: int, copied: int) -> None:
    """The files that the copy has not reached are recorded under numbers that have long belonged to other days."""
    for nights, count_copied in ((14, None), (missed, copied), (2, None)):
        for _ in range(nights):
            landing.rotate_on_server()
        landing.copy_from_server(kept=14, copied=count_copied)
        with suppress(SpecError):
            landing.load()
    assert landing.load() == landing.written


@pytest.mark.parametrize("command", ["cp -p log.1 log.2", "gzip -k log.1 && mv log.1.gz log.2.gz"])
def test_first_load_refuses_two_names_of_one_log(landing: Landing, command: str) -> None:
    landing.append("log.1")
    landing.run(command)
    with pytest.raises(SpecError, match=r"second name of .*log\.1"):
        landing.load()
    assert landing.load(on_changed="skip") == [0]


def test_log_that_returns_after_rotation_stays_loaded(landing: Landing) -> None:
    landing.append("host=a/log.2")
    landing.append("host=a/log.1")
    landing.load()

    landing.run("cd host=a && mv log.2 ../.away && mv log.1 log.2")
    landing.append("host=a/log.1")
    landing.load()

    landing.run("mv .away host=a/log.3 && gzip host=a/log.3")
    assert landing.load() == landing.written


def test_rewritten_shards_are_no_rotation(landing: Landing) -> None:
    landing.append("part.1")
    landing.append("part.2")
    landing.load()
    landing.run("sed -i s/^/+/ part.1 part.2")
    with pytest.raises(SpecError, match="has changed"):
        landing.load()


def test_deleted_partitions_other_patterns_and_filled_files_are_allowed(landing: Landing) -> None:
    landing.append("region=eu/day=1/a")
    landing.run("touch empty")
    landing.load()
    landing.run("rm -r region=eu")
    landing.append("region=eu/day=2/a")
    landing.append("empty")
    landing.load()
    landing.append("region=eu/day=2/b")
    assert landing.load("*/*/b") == landing.written


@pytest.mark.parametrize("skip_rows", [0, 2])
def test_csv_has_not_grown_from_a_deleted_header(landing: Landing, skip_rows: int) -> None:
    for name, text in {"a": "n\n1\n", "b": "n\n", "c": "n\n2\n"}.items():
        (landing.path / name).write_text("title\n" * skip_rows + text)
        rows = jr.read_csv(landing.url, skip_rows=skip_rows, incremental=True)
        rows.write_delta(landing.lake.name, mode="append", inline=True)
        (landing.path / name).unlink()
    assert landing.lake.rows() == [{"n": 1}, {"n": 2}]


@pytest.mark.parametrize(
    "files",
    [{"done/log.1": b"0\n"}, {"log.1.gz": gzip.compress(b"0\n")}, {"log.2.gz": gzip.compress(b"0\n"), "log.1": b"1\n"}],
    ids=["moved", "compressed", "rotated"],
)
@pytest.mark.usefixtures("no_credentials")
def test_copy_in_a_bucket_is_refused(
    landing: Landing, files: dict[str, bytes], seaweed_server: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in seaweed_server.env.items():
        monkeypatch.setenv(name, value)
    landing.url = f"s3://test/{uuid.uuid4().hex}"
    bucket = open_directory(landing.url)
    bucket.put("log.1", b"0\n")
    landing.load()

    bucket.delete("log.1")
    for name, data in files.items():
        bucket.put(name, data)
    with pytest.raises(SpecError, match="on_changed"):
        landing.load()
    assert landing.load(on_changed="skip") == [0]


NAMES = st.sampled_from(["a", "b", "done/a", "log.1", "log.2", "day=1/a", "day=1/b", "day=2/a"])
EVENTS = st.tuples(
    st.sampled_from(["deliver", "rename", "compress", "delete", "grow", "copy"]), st.integers(0, 11), NAMES
)
SERVER_LOGS = st.sampled_from([4, 11])


def change(landing: Landing, action: str, choice: int, name: str, *, kept: int) -> None:
    # Only the copy changes the mirror.
    files = sorted(file for file in landing.path.rglob("*") if file.is_file() and file.parent.name != "mirror")
    file = files[choice % len(files)] if files else None
    if action == "copy":
        landing.rotate_on_server()
        landing.copy_from_server(kept=kept, copied=choice % kept + 1)
    elif action == "deliver" or file is None:
        (landing.path / name).unlink(missing_ok=True)
        landing.append(name, header="# a shared header\n")
    elif action == "delete":
        file.unlink()
    elif action == "rename":
        target = landing.path / (f"{name}.gz" if file.suffix == ".gz" else name)
        target.parent.mkdir(exist_ok=True)
        shutil.move(file, target)
    elif action == "compress" and file.suffix != ".gz":
        subprocess.run(["gzip", "--force", file], check=True)
    elif file.suffix != ".gz":
        landing.append(str(file))


def load_into_database(landing: Landing) -> list[int]:
    path = landing.path.with_name("lines.db")
    rows = jr.read_text(landing.url, incremental=True).flat_map(parse)
    rows.write_database(f"sqlite:///{path}", "lines", mode="append", inline=True)
    with closing(sqlite3.connect(path)) as connection:
        return [number for (number,) in connection.execute("select n from lines order by n")]


@pytest.mark.parametrize(
    ("kind", "examples"),
    [("delta", 15), ("iceberg", 5), ("database", 3), pytest.param("delta", 200, marks=pytest.mark.extended)],
)
def test_each_line_is_loaded_once_or_the_run_is_refused(
    tmp_path_factory: pytest.TempPathFactory, kind: str, examples: int
) -> None:
    @settings(max_examples=examples, deadline=None)
    @given(st.lists(st.lists(EVENTS, min_size=1, max_size=4), min_size=3, max_size=5), SERVER_LOGS)
    def check(nights: list[list[tuple[str, int, str]]], kept: int) -> None:
        landing = Landing(tmp_path_factory.mktemp("load"), kind)
        for _ in range(kept):
            landing.rotate_on_server()
        landing.copy_from_server(kept=kept)

        expected = set[int]()
        for night, events in enumerate(nights):
            for event in events:
                change(landing, *event, kept=kept)
            landing.append(f"night-{night}")

            try:
                loaded = load_into_database(landing) if kind == "database" else landing.load()
            except SpecError as error:
                if "on_changed" not in str(error):
                    raise
                continue

            for file in filter(Path.is_file, landing.path.rglob("*")):
                data = gzip.decompress(file.read_bytes()) if file.suffix == ".gz" else file.read_bytes()
                expected.update(row["n"] for line in data.decode().splitlines() for row in parse(line))
            assert loaded == sorted(expected)

    check()


def test_skipped_compaction_doubles_nothing_if_a_file_starts_with_a_loaded_one(landing: Landing) -> None:
    for name in "abb":
        landing.append(f"day=1/{name}")
    landing.load()

    landing.run("cd day=1 && cat a b | split -l 2 && rm a b")
    for _ in range(2):
        landing.append(f"day=2/{len(landing.written)}")
        assert landing.load(on_changed="skip") == landing.written
