"""An output, and every directory that holds its rows meanwhile, admits no more users than the one that it replaces."""

import os
import stat
import struct
from pathlib import Path

import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner.data.storage.protection import Protection, read_protection
from jobrunner.engine.resume.stores import checkpoint_store

ROWS = [{"team": "a", "pay": 1}, {"team": "b", "pay": 2}]
NO_ID = 0xFFFFFFFF


@pytest.fixture(autouse=True)
def usual_umask():
    before = os.umask(0o022)
    yield
    os.umask(before)


def mode_of(path):
    return stat.S_IMODE(path.stat().st_mode)


def acl(*, reader, group):
    entries = [(1, 7, NO_ID), (2, 5, reader), (4, group, NO_ID), (16, 5, NO_ID), (32, 0, NO_ID)]
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in entries)


def set_acl(path, kind, value):
    try:
        os.setxattr(path, f"system.posix_acl_{kind}", value)
    except AttributeError, OSError:
        pytest.skip("needs POSIX ACLs")


def write(output, rows=ROWS, **options):
    jr.from_items(rows).write_csv(output, mode="overwrite", inline=True, **options)


def modes_while_writing(directory, pattern, write_dataset):
    """Return the modes that a task finds."""

    def look(row):
        for path in Path(directory).glob(pattern):
            if not path.name.endswith("-check"):
                jr.counter(f"mode {mode_of(path)}").add()
        return row

    counters = write_dataset(jr.from_items(ROWS).map(look)).counters
    return {int(name.split()[1]) for name in counters if name.startswith("mode ")}


@pytest.mark.parametrize("mode", [0o700, 0o2750, 0o775], ids=oct)
@pytest.mark.parametrize("is_empty", [False, True])
def test_output_and_staging_have_the_old_mode(tmp_path, mode, is_empty):
    output = tmp_path / "pay"
    output.mkdir() if is_empty else write(output)
    output.chmod(mode)
    staged = modes_while_writing(tmp_path, ".pay.*", lambda rows: rows.write_csv(output, mode="overwrite", inline=True))
    assert staged == {mode} and mode_of(output) == mode


def test_closed_files_stay_closed_and_so_do_kept_records(tmp_path):
    output = tmp_path / "pay"
    write(output)
    next(output.glob("part-*")).chmod(0o600)
    staged = modes_while_writing(
        tmp_path,
        ".pay.*",
        lambda rows: rows.map(lambda row: {"n": 1 // (row["pay"] - 1)}, on_error="keep").write_csv(
            output, mode="overwrite", inline=True
        ),
    )
    assert staged == {0o700} and mode_of(output) == 0o755
    assert list(output.glob("_bad_records/*"))
    assert {mode_of(path) for path in output.rglob("*") if path.is_file()} == {0o600}


def test_partitions_keep_their_modes_and_a_new_one_gets_the_strictest(tmp_path):
    output = tmp_path / "pay"
    write(output, partition_by="team")
    (output / "team=a").chmod(0o750)
    write(output, [*ROWS, {"team": "c", "pay": 3}], partition_by="team")
    assert [mode_of(output / f"team={team}") for team in "abc"] == [0o750, 0o755, 0o750]


def split(row):
    jr.named_output("secret").write(row)
    return row


def test_named_output_keeps_its_mode(tmp_path):
    output = tmp_path / "pay"
    job = jr.Job(map=lambda row: [("team", split(row)["team"])], outputs={"secret": "jsonl"})
    job.run(items=ROWS, output=output, inline=True)
    (output / "secret").chmod(0o700)
    job.run(items=ROWS, output=output, mode="overwrite", inline=True)
    assert (mode_of(output / "secret"), mode_of(output / "main")) == (0o700, 0o755)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_owner_and_group_are_kept(tmp_path):
    output = tmp_path / "pay"
    write(output)
    for path in (output, *output.iterdir()):
        os.chown(path, 4321, 8765)
    write(output)
    assert {(path.stat().st_uid, path.stat().st_gid) for path in (output, *output.iterdir())} == {(4321, 8765)}


def test_acls_are_kept_and_the_parents_default_adds_nobody(tmp_path):
    for name in ("listed", "plain"):
        write(tmp_path / name)
    set_acl(tmp_path / "listed", "access", acl(reader=4321, group=0))
    set_acl(tmp_path / "listed", "default", acl(reader=4321, group=0))
    (tmp_path / "plain").chmod(0o750)
    set_acl(tmp_path, "default", acl(reader=8765, group=5))
    for output in (tmp_path / "listed", tmp_path / "plain"):
        before = read_protection(str(output))
        write(output)
        assert read_protection(str(output)) == before


def test_group_that_cannot_be_kept_gains_nothing():
    assert Protection(0o750, 1, 1).for_other_group().mode == 0o700
    assert Protection(0o775, 1, 1).for_other_group().mode == 0o755
    assert Protection(0o750, 1, 1, acl(reader=7, group=5)).for_other_group().acl == acl(reader=7, group=0)


def test_rows_for_a_private_sqlite_file_are_staged_privately(tmp_path):
    tmp_path.chmod(0o775)
    (tmp_path / "db").touch(0o600)
    url = f"sqlite:///{tmp_path}/db"
    staged = modes_while_writing(tmp_path, "db-jobrunner-*", lambda rows: rows.write_database(url, "pay", inline=True))
    assert staged == {0o700} and mode_of(tmp_path / "db") == 0o600


@pytest.mark.parametrize("mode", ["overwrite", "append"])
@pytest.mark.parametrize("is_foreign", [False, True])
def test_closed_partition_of_a_table_stays_closed_and_the_others_stay_open(tmp_path, mode, is_foreign):
    deltalake = pytest.importorskip("deltalake")
    if is_foreign:
        deltalake.write_deltalake(tmp_path, pa.Table.from_pylist(ROWS), partition_by="team")
    else:
        jr.from_items(ROWS).write_delta(tmp_path, partition_by="team", inline=True)
    (closed,) = tmp_path.rglob("team=a")
    closed.chmod(0o700)

    jr.from_items([*ROWS, {"team": "c", "pay": 3}]).write_delta(tmp_path, mode=mode, inline=True)
    modes = {(path.name, mode_of(path)) for path in tmp_path.rglob("team=*")}
    assert modes == {("team=a", 0o700), ("team=b", 0o755), ("team=c", 0o700)}


@pytest.mark.parametrize("kind", ["delta", "iceberg"])
def test_new_compacted_and_kept_files_of_a_table_are_as_closed_as_its_old_ones(tmp_path, monkeypatch, kind):
    pytest.importorskip({"delta": "deltalake", "iceberg": "pyiceberg"}[kind])
    monkeypatch.chdir(tmp_path)
    table, options = ("pay", {}) if kind == "delta" else ("hr.pay", {"catalog": str(tmp_path / "lake")})

    def append(values):
        rows = jr.from_items(values).map(lambda value: {"pay": int(value)}, on_error="keep")
        getattr(rows, f"write_{kind}")(table, mode="append", inline=True, **options)

    append(["1"])
    for file in tmp_path.rglob("*.parquet"):
        file.chmod(0o640)
    append(["2", "two"])
    jr.compact(table, format=jr.Iceberg(**options) if options else None)
    files = [*tmp_path.rglob("*.parquet"), *filter(Path.is_file, tmp_path.glob("**/*bad*/**/*"))]
    assert len(files) >= 4 and set(map(mode_of, files)) == {0o640}


def test_failed_first_job_leaves_the_protected_directory_of_a_table(tmp_path):
    pytest.importorskip("deltalake")
    (tmp_path / "pay").mkdir(0o700)
    with pytest.raises(jr.TaskError):
        jr.from_items(["x"]).map(int).write_delta(tmp_path / "pay", inline=True)
    jr.from_items(ROWS).write_delta(tmp_path / "pay", inline=True)
    assert mode_of(tmp_path / "pay") == 0o700


@pytest.mark.parametrize(
    ("parent", "output", "expected"), [(0o755, 0o755, 0o700), (0o775, 0o755, 0o770), (0o775, 0o700, 0o700)]
)
def test_checkpoint_admits_only_writers(tmp_path, parent, output, expected):
    for name, mode in (("work", parent), ("pay", output)):
        (tmp_path / name).mkdir()
        (tmp_path / name).chmod(mode)
    store = checkpoint_store(str(tmp_path / "work"), "ab" * 32)
    store.create("lineage", str(tmp_path / "pay"))
    assert [mode_of(path) for path in tmp_path.glob("work/*/lineage")] == [expected]
