"""What a newer release has stored is refused before anything is written, and is never called damaged."""

import hashlib
import json
import sqlite3
import struct
import zlib
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

import jobrunner as jr
from jobrunner.master.group.backup import Backup, decode_backup, encode_backup
from tests.support.stored.releases import PREVIOUS, run_script
from tests.support.stored.samples import unpacked, writer_of

NUMBER = {"format_version": 2}
FIELD = {"invented_later": True}


def contents(place):
    files = (path for path in place.rglob("*") if path.is_file() and "__pycache__" not in path.parts)
    return {path: path.read_bytes() for path in files if not path.is_relative_to(place / "cache/jobrunner/runs")}


def assert_refused(script, place, change):
    before = contents(place)
    done = run_script(script, place, check=False)
    assert done.returncode != 0
    last_line = done.stderr.splitlines()[-1]
    assert ("format 2" if change is NUMBER else "newer than") in last_line, done.stderr
    assert jr.__version__ in last_line
    assert not any(word in last_line for word in ("corrupt", "damaged", "another job_id"))
    assert contents(place) == before


def edit_json(path, change):
    path.write_text(json.dumps(change | json.loads(path.read_text())))


@pytest.mark.parametrize("change", [FIELD, pytest.param(NUMBER, marks=pytest.mark.extended)], ids=["field", "number"])
def test_record_of_loaded_files(change):
    with unpacked(writer_of(PREVIOUS), "loads") as place:
        (segment,) = place.glob("payments/_jobrunner/table/loaded/*/*")
        data = msgspec.msgpack.encode(change | msgspec.msgpack.decode(segment.read_bytes()[32:]))
        segment.write_bytes(hashlib.sha256(data).digest() + data)
        (place / "landing/tuesday.csv").write_text("id,cents\n2,990\n")
        assert_refused("python load.py delta tuesday", place, change)


def test_key_of_a_job_id():
    with unpacked(writer_of(PREVIOUS), "output") as place:
        path = place / "ratios/_SUCCESS"
        manifest = json.loads(path.read_text())
        manifest["key"] |= NUMBER | {"params": "another digest"}
        path.write_text(json.dumps(manifest))
        assert_refused("python ratios.py", place, NUMBER)


def test_key_of_a_job_id_in_a_database():
    with unpacked(writer_of(PREVIOUS), "loads") as place:
        with closing(sqlite3.connect(place / "shop.db")) as database, database:
            tables = database.execute("SELECT name FROM sqlite_master WHERE type = 'table' AND name LIKE '%jobs'")
            [(jobs,)] = tables.fetchall()
            database.execute(f"UPDATE {jobs} SET record = json_set(record, '$.key.format_version', 2)")
        assert_refused("python load.py sqlite monday", place, NUMBER)


def test_manifest_may_gain_fields_but_not_a_number():
    with unpacked(writer_of(PREVIOUS), "output") as place:
        edit_json(place / "ratios/_SUCCESS", FIELD)
        assert len(list(jr.open_output(place / "ratios"))) == 2

        edit_json(place / "ratios/_SUCCESS", NUMBER)
        assert_refused("jobrunner run squares.py --output ratios --mode overwrite --inline", place, NUMBER)


@pytest.mark.parametrize("output", ["counts", pytest.param("payments", marks=pytest.mark.extended)])
def test_interrupted_commit(output):
    with unpacked(writer_of(PREVIOUS), "interrupted-commits") as place:
        for record in place.rglob("COMMIT.json"):
            edit_json(record, FIELD)
        assert_refused(f"jobrunner recover {output}", place, FIELD)


def test_journal_of_finished_work():
    with unpacked(writer_of(PREVIOUS), "finished-work") as place:
        (journal,) = place.glob("cache/jobrunner/finished/*/*.jsonl")
        record = json.dumps(NUMBER | json.loads(journal.read_text().splitlines()[-1][9:])).encode()
        with journal.open("ab") as file:
            file.write(b"\n%08x %b" % (zlib.crc32(record), record))
        assert_refused("jobrunner run paid.py:dataset --output labels --resume", place, NUMBER)


def test_cluster_file():
    with unpacked(writer_of(PREVIOUS), "cluster") as place:
        edit_json(place / "cluster/cluster.json", FIELD)
        assert_refused("jobrunner cluster up --dir cluster", place, FIELD)


def test_identity_of_a_master():
    with unpacked(writer_of(PREVIOUS), "cluster") as place:
        edit_json(place / "cluster/master-0/member.json", FIELD)
        assert_refused("jobrunner master --config cluster/cluster.toml --id 0", place, FIELD)


@pytest.mark.parametrize("change", [FIELD, NUMBER], ids=["field", "number"])
def test_backup(change):
    with unpacked(writer_of(PREVIOUS), "cluster") as place:
        path = Path(place, "state.backup")
        backup = decode_backup(path.read_bytes(), "the sample")
        header, image = backup.state[:12], backup.state[12:]
        if change is NUMBER:
            header = header[:8] + struct.pack("<HH", 2, 1)
        else:
            image = msgspec.msgpack.encode([*msgspec.msgpack.decode(image), "invented later"])
        path.write_bytes(encode_backup(Backup(backup.about, header + image)))
        assert_refused("jobrunner masters restore state.backup --dir restored", place, change)
