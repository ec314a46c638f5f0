"""The files in a table's directory, which others may write, choose neither our code nor a catalog server."""

import json
import sqlite3
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

import jobrunner as jr
from jobrunner.client.submission.leftovers import clean_up_leftovers
from jobrunner.lakehouse.commit.directory import STAGING
from jobrunner.lakehouse.commit.maintenance import TableLocation
from jobrunner.lakehouse.commit.protocol import COMMITS
from jobrunner.lakehouse.format.table import ADDRESS_FILE, TableAddress, recorded_address
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import job_id_from_number
from jobrunner.support.settings.structs import Settings
from tests.support.formats.tables import Lake

ROWS = [{"day": 1}]
MODULE = "harmless_mark"


def trusted_address(address: TableAddress, record_url: str) -> TableAddress:
    directory, _, record = record_url.rpartition("/")
    return recorded_address(address, directory=directory, record=record)


@pytest.fixture
def lake(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Lake]:
    (tmp_path / f"{MODULE}.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    made = Lake("iceberg", tmp_path)
    made.write(ROWS)
    yield made
    assert sys.modules.pop(MODULE, None) is None


def change_catalog(record: Path, properties: dict[str, str]) -> None:
    address = json.loads(record.read_text())
    address["catalog"] |= properties
    record.write_text(json.dumps(address))


def test_recorded_catalog_names_no_module(lake: Lake) -> None:
    lake.submit()
    [sentinel] = Path(lake.location).rglob("SUBMITTED")
    for record in (sentinel, Path(lake.location, ADDRESS_FILE)):
        change_catalog(record, {"type": "", "py-catalog-impl": f"{MODULE}.Catalog"})
    assert list(jr.open_output(lake.location)) == ROWS
    location = TableLocation(lake.location)
    location.delete(*location.leftovers())


def test_table_properties_name_no_module(lake: Lake, monkeypatch: pytest.MonkeyPatch) -> None:
    file = Path(lake.table().metadata_location.removeprefix("file://"))
    metadata = json.loads(file.read_text())
    metadata["properties"] |= {"py-io-impl": f"{MODULE}.IO", "write.py-location-provider.impl": f"{MODULE}.Provider"}
    file.write_text(json.dumps(metadata))
    assert list(jr.open_output(lake.location)) == ROWS
    with pytest.raises(SpecError, match="names Python code"):
        lake.submit()
    del metadata["properties"]["write.py-location-provider.impl"]
    file.write_text(json.dumps(metadata))
    lake.write(ROWS)
    assert len(lake.read()) == 2 * len(ROWS)


def test_recorded_file_that_is_no_catalog_is_left_alone(lake: Lake, tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "notes.db")) as notes:
        notes.execute("create table notes (text)")
    before = (tmp_path / "notes.db").read_bytes()
    change_catalog(Path(lake.location, ADDRESS_FILE), {"uri": f"sqlite:///{tmp_path}/notes.db"})
    with pytest.raises(SpecError, match="another user may have written"):
        jr.open_output(lake.location)
    assert (tmp_path / "notes.db").read_bytes() == before


def test_recorded_server_must_be_configured_unless_the_record_is_private(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = TableAddress("iceberg", "shop.sales", {"name": "prod", "uri": "http://catalog.invalid"})
    record = tmp_path / "address.json"
    record.touch(0o644)
    assert trusted_address(address, str(record)) == address
    record.chmod(0o666)
    for url in (str(record), "s3://lake/shop/sales/address.json"):
        with pytest.raises(SpecError, match="configure it under that name"):
            trusted_address(address, url)
    monkeypatch.setenv("PYICEBERG_CATALOG__PROD__URI", "http://catalog.invalid")
    assert trusted_address(address, str(record)) == address


def test_recorded_server_is_accepted_once_the_user_has_named_it() -> None:
    """A job finds the leftovers of earlier ones, and its own result, through the table's directory."""
    address = jr.Iceberg(catalog="http://named.invalid").open_sink().address("shop.sales")
    assert trusted_address(address, "s3://lake/shop/sales/address.json") == address


def test_configuration_in_a_shared_working_directory_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    Path(".pyiceberg.yaml").write_text("catalog: {}")
    Path(".pyiceberg.yaml").chmod(0o666)
    with pytest.raises(SpecError, match="every user can write"):
        jr.Iceberg().open_sink().address("shop.sales")


@pytest.mark.parametrize("linked", [STAGING, f"{STAGING}/JOB", "data", "data/JOB"])
def test_cleanup_follows_no_link_out_of_the_table(lake: Lake, tmp_path: Path, linked: str) -> None:
    table = Path(lake.location)
    [manifest] = (table / COMMITS).iterdir()
    job = manifest.stem
    for directory in (table / STAGING / job, table / "data" / job):
        directory.mkdir(parents=True, exist_ok=True)
        (directory / "notes").touch()
    link = table / linked.replace("JOB", job)
    outside = link.rename(tmp_path / "outside")
    link.symlink_to(outside)
    before = sorted(outside.rglob("*"))
    clean_up_leftovers(lake.name, job_id_from_number(99), Settings(), format=lake.format())
    with pytest.raises(OSError, match="is a symbolic link"):
        TableLocation(lake.location).recover()
    assert sorted(outside.rglob("*")) == before


def test_staging_directory_that_is_not_named_after_a_job_is_ignored(lake: Lake) -> None:
    staging = Path(lake.location, STAGING, "notes")
    staging.mkdir(parents=True)
    (staging / "GATE").touch()
    assert TableLocation(lake.location).leftovers() == []
