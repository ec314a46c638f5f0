"""Validation of input directories: tables with transaction logs, unfinished outputs and corrupt jobrunner outputs."""

import os
from collections.abc import Iterator
from pathlib import Path

import fsspec
import pytest

from jobrunner.client.submission.input_check import check_directories
from jobrunner.data.storage.capabilities import open_store
from jobrunner.data.storage.listing import list_sources
from jobrunner.support.errors import SpecError
from tests.support.commits.commit_fixtures import make_commit, run_job
from tests.support.stores.jobs import make_commit as make_store_commit

# The layouts that deltalake and pyiceberg write.
DELTA = ["t/_delta_log/00000000000000000000.json", "t/day=1/a.parquet", "t/day=1/b.parquet"]
ICEBERG_LOG = "t/metadata/00001-67d89c91-964a-4984-9fe7-dab09cab16c4.metadata.json"
ICEBERG = [ICEBERG_LOG, "t/data/day=1/a.parquet"]
DUCKLAKE = "ducklake-01a2b5c0-85b8-75d7-badd-d39d0c52fa3a"
SPARK = ["t/_temporary/0/task_1/b.parquet", "t/day=1/a.parquet"]


@pytest.fixture(params=["local", "store"])
def root(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    if request.param == "local":
        yield str(tmp_path.resolve())
    else:
        yield "memory:///lake"
        fsspec.filesystem("memory").rm("/lake", recursive=True)


def make(root: object, *names: str) -> None:
    for name in names:
        with fsspec.open(f"{root}/{name}", "wb") as file:
            file.write(b"x")


def read(root: object, *inputs: str, refuses: bool = True) -> list[str]:
    listing = check_directories(list_sources([[f"{root}/{text}" for text in inputs]]), refuses=refuses)
    return [file.url.removeprefix(f"{root}/") for file in listing.files]


@pytest.mark.parametrize("way", ["t", "", "t/{}day=1", "t/{}day=1/*.parquet", "*/{}*/*.parquet", "**/*.parquet", "t/*"])
@pytest.mark.parametrize(
    ("names", "words"), [(DELTA, "a Delta table"), (ICEBERG, "an Iceberg table"), (SPARK, "unfinished .it has _temp")]
)
def test_invalid_directory_is_rejected_for_any_input_form(root: str, names: list[str], words: str, way: str) -> None:
    make(root, *names)
    with pytest.raises(SpecError, match=f"/t is {words}.*input.directory_checks=warn"):
        read(root, way.format("data/" if names is ICEBERG else ""))


@pytest.mark.parametrize(
    ("names", "way", "words"),
    [
        ([ICEBERG_LOG, "t/data/0011/1101/0010/01100011/a"], "t/data/0011/1101", "Iceberg"),
        (["t/metadata/v3.metadata.json", "t/data/a"], "t/data", "Iceberg"),
        (["t/_delta_log/0.json", "t/Xy/a"], "t/*/a", "Delta"),
        (["t/_delta_log/0.json", f"t/j-{0:026}/day=1/a"], f"t/j-{0:026}/day=1", "Delta"),
        ([ICEBERG_LOG, f"t/data/j-{0:026}/day=1/a"], f"t/data/j-{0:026}/day=1", "Iceberg"),
        ([*DELTA, "t/_jobrunner/table/address.json"], "t", "Delta table(?!.*unfinished)"),
        (["t/.hoodie/hoodie.properties", "t/a"], "t", "Hudi"),
        (["t/2026/12/.hoodie_partition_metadata", "t/2026/12/a"], "t/2026", "Hudi"),
        (["t/snapshot/snapshot-1", "t/day=1/bucket-0/a"], "t/day=1/bucket-0", "Paimon"),
        ([f"t/{DUCKLAKE}.parquet"], "t", "DuckLake table"),
        ([f"main/t/day=1/{DUCKLAKE}.parquet"], "main", "DuckLake table"),
        (["t/added.parquet", f"t/{DUCKLAKE}-delete.parquet"], "t/*.parquet", "DuckLake table"),
        (["t/day=1/added.parquet", f"t/{DUCKLAKE}-delete.parquet"], "t/day=1", "DuckLake table"),
        (["t/_spark_metadata/0", "t/a"], "t", "Spark stream"),
        (["t/base_0000001/a", "t/base_0000002_v0000031/a"], "t", "Hive"),
        (["t/base_0000002/a", "t/delta_0000001_0000001_0000/a"], "t", "Hive"),
        (["t/_started_12", "t/_committed_11", "t/_started_11", "t/a"], "t", "_started_12"),
        (["t/a", "t/b._COPYING_"], "t", "b._COPYING_"),
        (["t/a.csv", "t/b.csv#1"], "t", "b.csv#1"),
        (["t/a", "t/b.csv.e59a02d0.partial"], "t", "e59a02d0.partial"),
        (["t/a", f"t/beam-temp-out-{0:032}/b"], "t", "beam-temp-out"),
        ([f"t/beam-temp-out-{0:032}/b.json"], "**/*.json", "beam-temp-out"),
        (["t/a-00000-of-00001.json", "t/a-00000-of-00002.json"], "t/*.json", "shards of two runs"),
        (["t/_jobrunner/LOCK", "t/part-00000.txt"], "t", "jobrunner recover"),
        (["t/day=1/a", "t/day=2/_temporary/0/b"], "t", "day=2 is unfinished"),
    ],
)
def test_error_names_unsupported_layout(root: str, names: list[str], way: str, words: str) -> None:
    make(root, *names)
    with pytest.raises(SpecError, match=words):
        read(root, way)


@pytest.mark.parametrize(
    ("names", "way", "expected"),
    [
        (DELTA, "t/_delta_log", DELTA[:1]),
        (DELTA, "*/_delta_log/*.json", DELTA[:1]),
        ([*DELTA, "u/a.csv"], "**/*.csv", ["u/a.csv"]),
        ([*SPARK, "t/done/a"], "t/done", ["t/done/a"]),
        (["t/data/a", "t/metadata/a.metadata.json"], "t/data", ["t/data/a"]),
        (["t/log.20270103"], "t", ["t/log.20270103"]),
        (["t/a-00000-of-00001", "t/b-00000-of-00002"], "t", ["t/a-00000-of-00001", "t/b-00000-of-00002"]),
        (["t/a.json", f"t/beam-temp-out-{0:032}/b.json"], "t/*.json", ["t/a.json"]),
        (["t/ducklake-export.parquet"], "t", ["t/ducklake-export.parquet"]),
        (["t/metadata", "t/snapshot/a"], "t", ["t/metadata", "t/snapshot/a"]),
        (["t/_SUCCESS", "t/_started_1", "t/_committed_1", "t/a"], "t", ["t/a"]),
        (["t/day=1/a", "t/day=2/_jobrunner/LOCK"], "t", ["t/day=1/a"]),
        (["t/_SUCCESS", "t/_day=1/a", "t/.day=2/a", "t/_logs/a"], "t", ["t/_day=1/a"]),
        (["t/_day=1/a", "t/_logs/a"], "t/*/a", ["t/_day=1/a"]),
    ],
)
def test_complete_input_is_read_without_warning(
    root: str, names: list[str], way: str, expected: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    make(root, *names)
    assert read(root, way) == expected and not caplog.text


@pytest.mark.parametrize(
    ("names", "way"),
    [(["t/_SUCCESS", "t/_temporary/0/b"], "t"), (["t/.spark-staging-1/b"], "t"), (["u/_temporary/0/b"], "*/a")],
)
def test_suspicious_directory_is_read_with_warning(
    root: str, names: list[str], way: str, caplog: pytest.LogCaptureFixture
) -> None:
    make(root, "t/a", *names)
    assert read(root, way) == ["t/a"] and "may be unfinished" in caplog.text


@pytest.mark.parametrize("name", ["a.csv.1ac6B26B", "a.csv.73920184", "a.partial"])
def test_possible_leftover_is_read_with_warning(root: str, name: str, caplog: pytest.LogCaptureFixture) -> None:
    make(root, f"t/{name}")
    assert read(root, "t") == [f"t/{name}"] and name in caplog.text


def test_setting_downgrades_error_to_warning(root: str, caplog: pytest.LogCaptureFixture) -> None:
    make(root, *DELTA)
    assert read(root, "t", refuses=False) == DELTA[1:] and "Delta table" in caplog.text


def test_named_files_are_read_unless_shell_expanded_glob(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    make(tmp_path, *DELTA, "t/day=1/c.parquet")
    assert read(tmp_path, *DELTA[1:]) == DELTA[1:] and "Delta table" in caplog.text
    with pytest.raises(SpecError, match="Delta table"):
        read(tmp_path, *DELTA[1:], "t/day=1/c.parquet")


@pytest.mark.parametrize("way", ["lake/out", "lake", "lake/*/part-*", "lake/**/*.txt"])
@pytest.mark.parametrize(
    ("damage", "words"),
    [
        ("delete", "part-00001.txt is missing"),
        ("truncate", "part-00001.txt has 3 bytes"),
        ("edit", "part-00001.txt has a different checksum"),
        ("add", "part-00009.txt is not listed"),
        ("manifest", "_SUCCESS is damaged"),
    ],
)
def test_output_with_manifest_mismatch_is_rejected(tmp_path: Path, way: str, damage: str, words: str) -> None:
    output = tmp_path / "lake/out"
    run_job(make_commit(output))
    assert read(tmp_path, way) == ["lake/out/part-00000.txt", "lake/out/part-00001.txt"]
    part = output / "part-00001.txt"
    if damage == "delete":
        part.unlink()
    elif damage == "truncate":
        os.truncate(part, 3)
    elif damage == "edit":
        part.write_bytes(part.read_bytes().upper())
        os.utime(output / "_SUCCESS", (1, 1))
    elif damage == "add":
        make(output, "part-00009.txt")
    else:
        os.truncate(output / "_SUCCESS", 60)
    with pytest.raises(SpecError, match=words):
        read(tmp_path, way)


def test_only_parts_matching_glob_are_checked(tmp_path: Path) -> None:
    run_job(make_commit(tmp_path / "a"), 2)
    run_job(make_commit(tmp_path / "b"), 1)
    (tmp_path / "a/part-00001.txt").unlink()
    make(tmp_path, "a/README.md")
    os.utime(tmp_path / "a/_SUCCESS", (1, 1))  # As after a copy.
    assert read(tmp_path, "*/*0.txt") == ["a/part-00000.txt", "b/part-00000.txt"]
    (tmp_path / "b/part-00000.txt").unlink()
    with pytest.raises(SpecError, match=r"/b disagrees.*part-00000\.txt is missing"):
        read(tmp_path, "*/*0.txt")


def test_parts_listed_only_in_manifest_are_read() -> None:
    """On stores such as Azure, parts stay under `_jobrunner/`, which listings skip."""
    store, path = open_store("memory:///kept/out")
    try:
        run_job(make_store_commit(store, 1, path=path))
        parts = read("memory:///kept", "")
        assert [part.rpartition("/")[2] for part in parts] == ["_part-00000_txt.jr", "_part-00001_txt.jr"]
        assert read("memory:///kept", "out", "") == parts
        store.delete(f"/kept/{parts[1]}")
        with pytest.raises(SpecError, match=r"part-00001\.txt is missing"):
            read("memory:///kept", "out")
    finally:
        fsspec.filesystem("memory").rm("/kept", recursive=True)
