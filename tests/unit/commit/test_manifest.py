"""COMMIT.json, _SUCCESS, and verification of an output against its manifest."""

import json
import re
from pathlib import Path

import pytest

from jobrunner import open_output
from jobrunner.commit.manifest import (
    CommitRecord,
    decode_manifest,
    decode_record,
    encode_manifest,
    encode_record,
    make_manifest,
    record_of,
)
from jobrunner.commit.reader import verify_output
from jobrunner.data.formats.textual.text import Text
from jobrunner.protocol.values import OutputFile
from jobrunner.protocol.worker import Winner, Winners
from jobrunner.support.errors import CorruptData
from jobrunner.support.ids import Token, job_id_from_number
from jobrunner.support.settings.structs import OutputSection
from jobrunner.support.spec.plan_values import CommitPlan, InputFile, OutputPlan
from tests.support.commits.commit_fixtures import make_commit, run_job

JOB = job_id_from_number(7)


def winner(partition: int, *files: str) -> Winner:
    names = files or (f"part-{partition:05d}.txt",)
    return Winner(partition, 1, Token(40 + partition), [OutputFile("main", name, 2, 9, "crc32:0a") for name in names])


def record(winners: list[Winner], counters: dict[str, int] | None = None) -> CommitRecord:
    output = OutputPlan("/out", "error", Text(), ".txt")
    plan = CommitPlan(JOB, output, [InputFile("/a", 1, 2, etag="e")], OutputSection())
    return record_of(plan, Winners(winners, counters or {}))


def test_encoding_is_deterministic() -> None:
    """Concurrent publishers may overwrite each other's COMMIT.json and _SUCCESS at any time."""
    one = record([winner(0), winner(1)], {"a": 1, "b": 2})
    other = record([winner(1), winner(0)], {"b": 2, "a": 1})
    assert encode_record(one) == encode_record(other)
    assert encode_manifest(make_manifest(one)) == encode_manifest(make_manifest(other))
    assert decode_record(encode_record(one), where="") == one


def test_success_file_has_required_keys() -> None:
    """User scripts parse it."""
    manifest = json.loads(encode_manifest(make_manifest(record([winner(0)], {"lines": 3}))))
    assert manifest == {
        "job": JOB,
        "parts": [
            {"name": "part-00000.txt", "output": "main", "partition": 0, "attempt": 1, "token": 40, "records": 2,
             "bytes": 9, "checksum": "crc32:0a"}
        ],
        "counters": {"lines": 3},
        "inputs": [{"url": "/a", "bytes": 1, "mtime_ns": 2, "etag": "e"}],
    }  # fmt: skip


@pytest.mark.parametrize(
    "data", [b"", b"{", b"{}", b"[]", b'{"job":"x","parts":[],"counters":{},"inputs":[]}', b"\xff"]
)
def test_foreign_success_error_names_path(data: bytes) -> None:
    """Spark and Hadoop write an empty _SUCCESS, and their output must never be replaced."""
    with pytest.raises(CorruptData, match="/out/_SUCCESS"):
        decode_manifest(data, where="/out/_SUCCESS")


def test_manifest_from_newer_version_is_recognized() -> None:
    """The manifest format evolves only by adding keys."""
    manifest = json.loads(encode_manifest(make_manifest(record([winner(0)]))))
    assert decode_manifest(json.dumps({**manifest, "later": 1}).encode(), where="").job == JOB


@pytest.mark.parametrize(
    "winners",
    [[winner(0), winner(0, "b")], [winner(0, "a"), winner(1, "a")], [winner(0, "../a")], [winner(0, "_SUCCESS")],
     [winner(0, ".a")], [winner(0, "")]],
)  # fmt: skip
def test_conflicting_winners_are_corruption(winners: list[Winner]) -> None:
    """A file name from a faulty worker must not let a publisher write outside the output."""
    with pytest.raises(CorruptData):
        record(winners)
    with pytest.raises(CorruptData):
        decode_record(encode_record(CommitRecord(JOB, "/out", "error", winners, {}, [])), where="COMMIT.json")


@pytest.mark.parametrize("data", [b"", b"{}", b"null"])
def test_error_names_corrupt_record(data: bytes) -> None:
    """`recover` must stop rather than publish a partial output."""
    with pytest.raises(CorruptData, match=r"COMMIT\.json is damaged"):
        decode_record(data, where="COMMIT.json")


@pytest.fixture
def output(tmp_path: Path) -> Path:
    run_job(make_commit(tmp_path / "out"), 3)
    return tmp_path / "out"


def test_committed_output_passes_verification(output: Path) -> None:
    """Users compare the reported totals with their expectations."""
    (output / "_notes").write_text("")
    (output / ".hidden").write_text("")
    report = verify_output(f"file://{output}")
    assert report.ok and report.problems == []
    assert (report.job, report.parts, report.records) == (job_id_from_number(1), 3, 3)
    assert report.bytes == sum(path.stat().st_size for path in output.glob("part-*"))


def test_verify_reports_every_corruption(output: Path) -> None:
    """Verification must not stop at the first problem."""
    first, second, third = sorted(output.glob("part-*"))
    text = first.read_text()
    first.write_text(text.replace("\t", " "))
    second.write_text(second.read_text() + "more\n")
    third.unlink()
    (output / "part-00099.txt").write_text("")
    problems = verify_output(str(output)).problems
    assert len(problems) == 6
    for number, words in enumerate(
        ["has checksum", "bytes, not", "has checksum", "has 2 records, not 1", "is missing"]
    ):
        assert words in problems[number]
    assert problems[-1] == "part-00099.txt is not in the manifest"


def test_verify_reports_inconsistent_manifest(output: Path) -> None:
    """Duplicate winners and missing partitions are exactly what the commit protocol must prevent."""
    manifest = json.loads((output / "_SUCCESS").read_text())
    parts = manifest["parts"]
    parts[1] = {**parts[0], "attempt": 5, "name": "part-00001.txt", "checksum": "md5:00"}
    parts.append(parts[2])
    (output / "_SUCCESS").write_text(json.dumps(manifest))
    problems = "\n".join(verify_output(str(output)).problems)
    for words in ("partition 0 has parts of 2 attempts", "partition 1 has no part", "is listed 2 times",
                  "checksum 'md5:00' uses an unsupported"):  # fmt: skip
        assert words in problems


@pytest.mark.parametrize("field", ["name", "path", "output"])
@pytest.mark.parametrize("value", ["../beside.txt", "/etc/hostname", "a/../../beside.txt", "a::file://beside.txt"])
def test_manifest_cannot_name_a_file_outside(output: Path, field: str, value: str) -> None:
    manifest = json.loads((output / "_SUCCESS").read_text())
    manifest["named_parts"] = [manifest["parts"][0] | {field: value}]
    (output / "_SUCCESS").write_text(json.dumps(manifest))
    with pytest.raises(CorruptData, match=re.escape(value)):
        open_output(output)
    assert value in verify_output(str(output)).problems[0]


def test_part_cannot_be_a_link_to_a_file_outside(output: Path) -> None:
    part = output / "part-00000.txt"
    part.symlink_to(part.rename(output.parent / "beside.txt"))
    with pytest.raises(CorruptData, match="link to a file outside"):
        open_output(output)


def test_summary_in_a_record_cannot_name_a_file_outside() -> None:
    with pytest.raises(CorruptData, match="invalid"):
        record([Winner(0, 1, Token(1), [OutputFile("main", "../beside.txt", 2, 9, "crc32:0a", count=1)])])


@pytest.mark.parametrize("what", ["nothing", "no success", "foreign success", "part is a directory"])
def test_verify_reports_non_output_without_raising(output: Path, what: str) -> None:
    """`verify` is the first tool that users run on a suspect directory."""
    if what == "nothing":
        assert "is missing" in verify_output(str(output / "nowhere")).problems[0]
        return
    if what == "no success":
        (output / "_SUCCESS").unlink()
    elif what == "foreign success":
        (output / "_SUCCESS").write_text("")
    else:
        (output / "part-00000.txt").unlink()
        (output / "part-00000.txt").mkdir()
    assert len(verify_output(str(output)).problems) == 1
