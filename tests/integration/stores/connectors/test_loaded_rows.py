"""No load drops or doubles rows, in tables and in databases: corrected files, other filters, copies and trials."""

import itertools
import os
import random
import signal
import subprocess
import sys
from contextlib import nullcontext
from datetime import date
from functools import partial

import pyarrow as pa
import pytest
from deltalake import write_deltalake
from msgspec.structs import replace

import jobrunner as jr
from jobrunner.connectors.database.commit.committer import DatabaseCommitter
from jobrunner.connectors.delta import log as delta_log
from jobrunner.lakehouse.commit.committer import LakehouseCommitter
from jobrunner.lakehouse.format import scan
from jobrunner.lakehouse.format.formats import load_snapshot
from jobrunner.lakehouse.loads.file_changes import FileChanges
from tests.support.formats.tables import Lake
from tests.support.stores.databases import new_database
from tests.support.stores.postgres import postgres

TABLES = ["delta", "iceberg"]
DESTINATIONS = [*TABLES, "sqlite", "postgresql"]
N = jr.col("n")


class Landing:
    """A directory of CSV files with the column `n`. Each delivery has a later time."""

    def __init__(self, path):
        path.mkdir()
        self.path = path
        self._times = itertools.count(1_700_000_000, 60)

    def put_text(self, name, text):
        path = self.path / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
        os.utime(path, (time := next(self._times), time))

    def put(self, name, *numbers):
        self.put_text(name, "".join(f"{line}\n" for line in ("n", *numbers)))

    def source(self, **options):
        return jr.read_csv(self.path, incremental=True, **options)


class Table:
    def __init__(self, kind, store):
        self.kind = kind
        self.store = store
        self.name = store.name if kind in TABLES else "sales"

    def write(self, rows, mode="append", limit=None, **options):
        if self.kind in TABLES:
            return rows.write(self.name, self.store.format(mode=mode, **options), limit=limit, inline=True)
        return rows.write_database(self.store.url, self.name, mode=mode, limit=limit, inline=True, **options)

    def numbers(self):
        if self.kind in TABLES:
            return sorted(row["n"] for row in self.store.rows())
        return sorted(row["n"] for row in jr.read_database(self.store.url, table=self.name).collect(inline=True))

    def files(self):
        return {file.url for file in load_snapshot(self.store.format().open_sink().address(self.name)).scan().files}

    def before_next_commit(self, monkeypatch, action):
        committer = LakehouseCommitter if self.kind in TABLES else DatabaseCommitter
        publish = committer.publish

        def delayed(*arguments):
            monkeypatch.setattr(committer, "publish", publish)
            action()
            return publish(*arguments)

        monkeypatch.setattr(committer, "publish", delayed)


@pytest.fixture(scope="module")
def server():
    with postgres() as server:
        yield server


@pytest.fixture
def landing(tmp_path):
    return Landing(tmp_path / "landing")


@pytest.fixture
def table(request, tmp_path):
    kind = getattr(request, "param", "delta")
    if kind in TABLES:
        return Table(kind, Lake(kind, tmp_path))
    return Table(kind, new_database(kind, tmp_path, lambda: request.getfixturevalue("server")))


# --- on_changed="replace" --------------------------------------------------------------------------------------------


def load(landing: Landing, table: Table, change=lambda rows: rows, **options):
    return table.write(change(landing.source(on_changed="replace", include_file_paths="file", **options))).report


@pytest.mark.parametrize("table", DESTINATIONS, indirect=True)
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.extended) for seed in range(2, 9))])
def test_nights_with_corrections_give_the_table_of_a_rebuild(landing, table, seed):
    chance = random.Random(seed)
    delivered = {}  # The numbers of each file, also after it was archived.
    in_place = []
    numbers = iter(range(1_000))

    def deliver(name, count):
        delivered[name] = [next(numbers) for _ in range(count)]
        landing.put(name, *delivered[name])

    events = ["correct", "empty", "rename", "archive", "nothing", "correct"]
    for night, event in enumerate(["nothing", *chance.sample(events, len(events))]):
        name = chance.choice(in_place) if in_place else ""
        if event == "correct":
            deliver(name, chance.randint(1, 4))
        elif event == "empty":
            delivered[name] = []
            landing.put_text(name, chance.choice(["", "n\n"]))
        elif event == "rename":
            os.rename(landing.path / name, landing.path / f"done-{name}")
            in_place.remove(name)
        elif event == "archive":
            (landing.path / name).unlink()
        for shop in chance.sample("abc", 3 if night == 0 else chance.randint(0, 1)):
            in_place.append(f"{shop}{night}.csv")
            deliver(in_place[-1], 2)
        in_place = [name for name in in_place if (landing.path / name).exists()]

        load(landing, table)
        assert table.numbers() == sorted(number for file in delivered.values() for number in file), (night, event)
    assert load(landing, table).outcome == "nothing new"


@pytest.mark.parametrize("table", TABLES, indirect=True)
def test_only_files_with_the_path_are_rewritten(landing, table, monkeypatch):
    landing.put("a.csv", 1, 2)
    landing.put("z.csv", 3)
    load(landing, table)
    first_files = table.files()

    # The new path lies between the others, so statistics cannot rule their file out.
    landing.put("m.csv", 4, 5)
    with monkeypatch.context() as patch:
        patch.setattr(scan, "_read_file", None)
        load(landing, table)
    landing.put("m.csv", 6)
    report = load(landing, table)
    assert (report.rows_read, report.rows_inserted, report.rows_deleted) == (1, 1, 2)
    assert first_files < table.files() and table.numbers() == [1, 2, 3, 6]


@pytest.mark.parametrize("table", DESTINATIONS, indirect=True)
@pytest.mark.ci_cases("delta", "sqlite")
def test_rows_of_other_writers_are_replaced(landing, table):
    def backfill(name, number):
        landing.put(name, number)
        table.write(jr.read_csv(landing.path / name, include_file_paths="file"))
        (landing.path / name).unlink()

    for name, number in (("a.csv", 1), ("b.csv", 2)):
        backfill(name, number)
        landing.put(f"other-{name}", 10 + number)
        load(landing, table)
    landing.put("a.csv", 3)
    landing.put("b.csv", 4)
    assert load(landing, table).rows_deleted == 2
    assert table.numbers() == [3, 4, 11, 12]


def test_refusal_of_changed_file_advises_replace(landing, table):
    landing.put("a.csv", 1, 2)
    table.write(landing.source(include_file_paths="file"))
    landing.put("a.csv", 3)
    with pytest.raises(jr.SpecError, match='on_changed="replace"'):
        table.write(landing.source(include_file_paths="file"))
    load(landing, table, lambda rows: rows.map(lambda row: row | {"n": row["n"] + 1}))
    assert table.numbers() == [4]


def test_file_that_was_loaded_without_its_path_is_refused(landing, table):
    landing.put("a.csv", 1)
    table.write(landing.source())
    landing.put("b.csv", 2)
    replacing = landing.source(on_changed="replace", include_file_paths="file")
    table.write(replacing, schema_mode="merge")
    landing.put("b.csv", 3)
    table.write(replacing)
    landing.put("a.csv", 4)
    with pytest.raises(jr.SpecError, match="earlier rows lack its path"):
        table.write(replacing)
    assert table.numbers() == [1, 3]


@pytest.mark.parametrize("table", ["delta", "sqlite"], indirect=True)
def test_file_that_was_loaded_with_an_altered_path_is_refused(landing, table):
    landing.put("a.csv", 1)
    table.write(landing.source(include_file_paths="file").map(lambda row: row | {"file": "a.csv"}))
    landing.put("a.csv", 2)
    with pytest.raises(jr.SpecError, match="earlier rows lack its path"):
        load(landing, table)


@pytest.mark.parametrize("changed", ["a.csv", "b.csv"])
@pytest.mark.parametrize("has_seen_move", [False, True])
def test_moved_file_never_replaces_another(landing, table, changed, has_seen_move):
    landing.put("a.csv", 1)
    load(landing, table)
    os.rename(landing.path / "a.csv", landing.path / "b.csv")
    if has_seen_move:
        table.write(landing.source(include_file_paths="file"))
    landing.put(changed, *([1, 2] if changed == "b.csv" else [2]))
    with pytest.raises(jr.SpecError, match="has moved"):
        load(landing, table)
    assert table.numbers() == [1]


@pytest.mark.parametrize("new_part", ["part-0.csv", "other.csv"])
def test_rewritten_partition_is_refused(landing, table, new_part):
    landing.put("day=1/part-0.csv", 1)
    landing.put("day=1/part-1.csv", 2)
    load(landing, table)
    for name in ("part-0.csv", "part-1.csv"):
        (landing.path / "day=1" / name).unlink()
    landing.put(f"day=1/{new_part}", 2, 1)
    with pytest.raises(jr.SpecError, match="rewritten"):
        load(landing, table)


@pytest.mark.parametrize("text", ["n\n1,2\n3,4\n", "<html>Error</html>\n", "Access denied\n"])
def test_unreadable_correction_deletes_nothing(landing, table, text):
    landing.put("a.csv", 1)
    load(landing, table)
    landing.put_text("a.csv", text)
    with pytest.raises(jr.SpecError, match="nothing can be parsed"):
        load(landing, table, on_error="skip")
    assert table.numbers() == [1]


@pytest.mark.parametrize(
    "change",
    [
        lambda rows: rows.drop("file"),
        lambda rows: rows.with_columns(file=jr.col("file").str.to_uppercase()),
        lambda rows: rows.map(lambda row: row | {"file": "a.csv"} if row["n"] == 2 else row),
    ],
)
def test_path_must_reach_the_table(landing, table, change):
    landing.put("a.csv", 1, 2)
    with pytest.raises(jr.TaskError, match="reach the table unchanged"):
        load(landing, table, change)


def test_options_are_checked(landing, table):
    with pytest.raises(jr.SpecError, match="needs include_file_paths="):
        table.write(landing.source(on_changed="replace"))
    with pytest.raises(jr.SpecError, match='needs mode="append"'):
        table.write(landing.source(on_changed="replace", include_file_paths="file"), mode="merge", on="n")


@pytest.mark.parametrize("table", DESTINATIONS, indirect=True)
@pytest.mark.parametrize("other", ["a.csv", "b.csv"])
@pytest.mark.ci_cases("*delta*", "*postgresql*")
def test_concurrent_correction_loses_no_change(landing, table, other, monkeypatch):
    """The two files share a data file, so even the correction of the other one conflicts in a table."""
    landing.put("a.csv", 1)
    landing.put("b.csv", 2)
    load(landing, table)
    landing.put("a.csv", 11)
    landing.put("b.csv", 12)

    def load_only(name):
        table.write(jr.read_csv(landing.path / name, incremental=True, on_changed="replace", include_file_paths="file"))

    table.before_next_commit(monkeypatch, lambda: load_only(other))
    if other == "b.csv" and table.kind not in TABLES:
        load_only("a.csv")
    else:
        with pytest.raises(jr.JobrunnerError, match="run the job again"):
            load_only("a.csv")
    load(landing, table)
    assert table.numbers() == [11, 12]


PROGRAM = """
import sys
import jobrunner as jr

rows = jr.read_csv(sys.argv[1], incremental=True, on_changed="replace", include_file_paths="file")
rows.write_delta(sys.argv[2], mode="append", **({"masters": 1, "resume": True} if sys.argv[3:] else {"inline": True}))
"""


@pytest.mark.parametrize("failpoint", ["table.publish.before", "table.publish.after", "table.attempt.written"])
@pytest.mark.ci_cases("*before")
def test_killed_correction_is_applied_once(landing, table, failpoint):
    landing.put("a.csv", 1, 2)
    landing.put("b.csv", 3)
    load(landing, table)
    landing.put("a.csv", 4)
    command = [sys.executable, "-c", PROGRAM, str(landing.path), table.name]
    killed = subprocess.run(command, env=os.environ | {"JOBRUNNER_FAILPOINTS": f"{failpoint}=kill"}, check=False)
    assert killed.returncode == -signal.SIGKILL
    assert table.numbers() in ([1, 2, 3], [3, 4])
    subprocess.run([*command, "resume"], check=True)
    assert table.numbers() == [3, 4]


# --- filters ---------------------------------------------------------------------------------------------------------


def is_above(row, limit):
    return row["n"] > limit


FILTERS = {
    "expression": lambda rows, limit: rows.filter(limit < N),
    "default": lambda rows, limit: rows.filter(lambda row, limit=limit: row["n"] > limit),
    "closure": lambda rows, limit: rows.filter(lambda row: row["n"] > limit),
    "partial": lambda rows, limit: rows.filter(partial(is_above, limit=limit)),
    "lookup": lambda rows, limit: rows.join(jr.from_items([{"n": 1}, {"n": 2}]).filter(limit < N), on="n"),
    "removed": lambda rows, limit: rows.filter(limit < N) if limit else rows,
}


@pytest.mark.parametrize("filtered", FILTERS.values(), ids=FILTERS)
def test_other_filter_on_loaded_files_is_refused(landing, table, filtered):
    landing.put("a.csv", 1, 2)
    table.write(filtered(landing.source(), 1))
    assert table.write(filtered(landing.source(), 1)).report.outcome == "nothing new"
    os.rename(landing.path / "a.csv", landing.path / "moved.csv")
    with pytest.raises(jr.SpecError, match=r"with another filter.*loses the rows of deleted files"):
        table.write(filtered(landing.source(), 0))


def test_filter_may_change_after_archiving_or_one_skip(landing, table):
    landing.put("a.csv", 1, 2)
    table.write(landing.source().filter(N > 1))
    (landing.path / "a.csv").unlink()
    landing.put("b.csv", 3, 4)
    table.write(landing.source().filter(N > 3))
    table.write(landing.source(on_changed="skip"))
    landing.put("c.csv", 0)
    table.write(landing.source())
    assert table.numbers() == [0, 2, 4]


def test_cutoffs_and_directories_may_differ(landing, table):
    def recent(rows, day):
        cutoff = date(2027, 1, day)
        rows = rows.filter((jr.col("day") >= cutoff) & (jr.col("day").cast("string") >= cutoff.isoformat()))
        return rows.filter(lambda row: row["day"] >= cutoff)

    for day, regions in ((1, ["eu"]), (2, ["eu", "us"])):
        landing.put_text(f"region={regions[-1]}/a.csv", f"n,day\n{day},2027-01-05\n")
        table.write(recent(landing.source().rename({"region": "area"}).filter(jr.col("area").is_in(regions)), day))
    assert table.numbers() == [1, 2]


def test_filter_on_directories_after_a_function_counts(landing, table):
    landing.put("region=eu/a.csv", 1)
    landing.put("region=us/a.csv", 2)
    rows = landing.source().map(dict)
    table.write(rows.filter(jr.col("region") == "eu"))
    with pytest.raises(jr.SpecError, match="with another filter"):
        table.write(rows.filter(jr.col("region") == "us"))


def test_record_without_filters_accepts_any(landing, table, monkeypatch):
    to_record = FileChanges.entries_to_record

    def as_in_earlier_releases(*arguments):
        return {key: replace(version, filters="") for key, version in to_record(*arguments).items()}

    landing.put("a.csv", 1, 2)
    with monkeypatch.context() as patch:
        patch.setattr(FileChanges, "entries_to_record", as_in_earlier_releases)
        table.write(landing.source().filter(N > 1))
    assert table.write(landing.source().filter(N > 0)).report.outcome == "nothing new"


# --- copies, patterns and trials -------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["a (1).csv", "a copy.csv", "a copy 2.csv", "a - Copy.csv", "a - Copy (2).csv"])
@pytest.mark.parametrize("is_loaded", [True, False])
@pytest.mark.ci_cases("True-a (1).csv", "False-a - Copy (2).csv", "False-a copy.csv")
def test_second_download_is_refused(landing, table, name, is_loaded):
    landing.put("a.csv", 1)
    if is_loaded:
        table.write(landing.source())
    landing.put(name, 1)
    with pytest.raises(jr.SpecError, match="is a copy of"):
        table.write(landing.source())


@pytest.mark.parametrize("on_changed", ["fail", "replace"])
def test_advice_for_second_download_works(landing, table, on_changed):
    rows = landing.source(on_changed=on_changed, include_file_paths="file")
    landing.put("a.csv", 1)
    landing.put("a (1).csv", 1)
    with pytest.raises(jr.SpecError, match="rename it") as refusal:
        table.write(rows)
    assert 'mode="overwrite"' not in str(refusal.value)
    os.rename(landing.path / "a (1).csv", landing.path / "b.csv")
    table.write(rows)
    assert table.numbers() == [1, 1]


def test_equal_snapshots_and_unequal_namesakes_load(landing, table):
    for name, number in (("stock-01.csv", 1), ("stock-02.csv", 1), ("stock-01 (1).csv", 2), ("x/stock-01 (1).csv", 1)):
        landing.put(name, number)
        table.write(landing.source())
    assert table.numbers() == [1, 1, 1, 2]


def test_pattern_in_missing_directory_is_refused_until_a_file_is_loaded(landing, table, caplog):
    misspelled = jr.read_csv(f"{landing.path}x/*/*.csv", incremental=True)
    with pytest.raises(jr.SpecError, match="landingx does not exist"):
        table.write(misspelled)
    landing.put("a.csv", 1)
    table.write(landing.source())
    assert table.write(misspelled).report.outcome == "nothing new"
    assert "landingx does not exist" in caplog.text


@pytest.mark.parametrize("table", DESTINATIONS, indirect=True)
def test_no_append_keeps_the_rows_of_a_trial(table):
    rows = jr.from_items([{"n": n} for n in range(4)])
    table.write(rows, mode="error", limit=2)
    with pytest.raises(jr.SpecError, match="rows of a trial"):
        table.write(rows)
    table.write(rows, mode="overwrite")
    table.write(rows.filter(N == 0))
    assert table.numbers() == [0, 0, 1, 2, 3]


@pytest.mark.parametrize("table", ["delta", "sqlite"], indirect=True)
def test_trial_that_creates_the_table_meanwhile_stops_an_append(table, monkeypatch):
    rows = jr.from_items([{"n": n} for n in range(4)])
    table.before_next_commit(monkeypatch, lambda: table.write(rows, limit=2))
    with pytest.raises(jr.JobrunnerError, match="rows of a trial"):
        table.write(rows)


@pytest.mark.parametrize("table", ["sqlite", "postgresql"], indirect=True)
def test_dropped_table_of_a_database_has_no_record(landing, table):
    landing.put("a.csv", 1)
    load(landing, table)
    table.store.run("DROP TABLE sales")
    load(landing, table)
    assert table.numbers() == [1]


# --- a busy table ----------------------------------------------------------------------------------------------------


def lose_races(table, monkeypatch, *winners):
    """Let each of the `winners` commit just before one of our tries. Return a list that counts the loads since."""
    commit = delta_log._DeltaSnapshot.commit
    load_table = delta_log._load
    waiting = list(winners)
    loads = []

    def late(*arguments):
        if waiting:
            with monkeypatch.context() as patch:
                patch.setattr(delta_log._DeltaSnapshot, "commit", commit)
                patch.setattr(delta_log, "_load", load_table)
                waiting.pop(0)()
        return commit(*arguments)

    def counted(*arguments):
        if 0 < len(waiting) < len(winners):
            loads.append(arguments)
        return load_table(*arguments)

    monkeypatch.setattr(delta_log._DeltaSnapshot, "commit", late)
    monkeypatch.setattr(delta_log, "_load", counted)
    return loads


def test_lost_races_do_not_load_the_table_again(landing, table, monkeypatch):
    landing.put("a.csv", 1)
    table.write(landing.source())
    landing.put("b.csv", 2)
    append = partial(write_deltalake, table.name, pa.table({"n": [0]}), mode="append")
    loads = lose_races(table, monkeypatch, append, append, append)
    assert table.write(landing.source()).report.table_version == 4
    assert not loads
    assert table.write(landing.source()).report.outcome == "nothing new"
    assert table.numbers() == [0, 0, 0, 1, 2]


def test_winner_that_has_loaded_the_same_file_is_a_conflict(landing, table, monkeypatch):
    landing.put("a.csv", 1)
    table.write(landing.source())
    landing.put("b.csv", 2)
    append = partial(write_deltalake, table.name, pa.table({"n": [0]}), mode="append")
    lose_races(table, monkeypatch, append, lambda: table.write(landing.source()))
    with pytest.raises(jr.JobrunnerError, match="another job loaded"):
        table.write(landing.source())
    assert table.numbers() == [0, 1, 2]


@pytest.mark.parametrize("step", ["publish", "retract"])
def test_own_mark_among_the_winners_ends_the_tries(table, monkeypatch, step):
    table.store.write([{"n": 1}])
    write = table.store.submit().run([{"n": 2}])
    append = partial(write_deltalake, table.name, pa.table({"n": [0]}), mode="append")
    publish = partial(write.committer.publish, write.winners)
    lose_races(table, monkeypatch, append, publish if step == "publish" else write.committer.retract)
    with nullcontext() if step == "publish" else pytest.raises(jr.JobrunnerError, match="aborted"):
        publish()
    assert table.numbers() == ([0, 1, 2] if step == "publish" else [0, 1])
