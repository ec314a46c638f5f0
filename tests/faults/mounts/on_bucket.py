"""A bucket of SeaweedFS that is mounted with s3fs, which renames a directory object by object."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import jobrunner as jr
from tests.support.commits.destinations import KINDS, read_ids, rows_with, write
from tests.support.programs.privileges import run
from tests.support.stores.servers import KEY, SECRET, seaweed

REFUSAL = r"fuse\.s3fs.* s3://.* output\.trusted_mounts"


@pytest.fixture(scope="module")
def mount(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    point = tmp_path_factory.mktemp("mount")
    with seaweed(tmp_path_factory.getbasetemp() / "s") as server:
        credentials = [f"AWSACCESSKEYID={KEY}", f"AWSSECRETACCESSKEY={SECRET}"]
        run("env", *credentials, "s3fs", "test", point, "-o", f"url={server.endpoint},use_path_request_style")
        yield point
        run("umount", "--lazy", point)


@pytest.mark.parametrize("kind", KINDS)
def test_output_is_refused_before_anything_is_written(kind: str, mount: Path, tmp_path: Path) -> None:
    before = set(mount.iterdir())
    link = tmp_path / "link"
    link.symlink_to(mount)
    for directory in (mount, link):
        with pytest.raises(jr.SpecError, match=REFUSAL):
            write(kind, rows_with(1), directory, inline=True, job_id="night")
    assert set(mount.iterdir()) == before


def test_warehouse_is_refused(mount: Path, tmp_path: Path) -> None:
    catalog = {"uri": f"sqlite:///{tmp_path}/catalog.db", "warehouse": str(mount)}
    with pytest.raises(jr.SpecError, match=REFUSAL):
        rows_with(1).write_iceberg("shop.sales", catalog=catalog, inline=True)


def test_checkpoint_is_refused(mount: Path, tmp_path: Path) -> None:
    with pytest.raises(jr.SpecError, match=f"checkpoint: .*{REFUSAL}"):
        write("parquet", rows_with(1), tmp_path, checkpoint=mount / "work")


def test_table_can_be_read_but_not_compacted(mount: Path, tmp_path: Path) -> None:
    result = write("delta", rows_with(1), tmp_path, inline=True)
    run("cp", "-r", result.output, mount / "copy")
    assert jr.read_delta(mount / "copy").count(inline=True) == 1
    with pytest.raises(jr.SpecError, match=REFUSAL):
        jr.compact(mount / "copy")
    run(sys.executable, "-m", "jobrunner", "compact", mount / "copy", "--set", f"output.trusted_mounts={mount}")


def test_user_can_vouch_for_the_mount(mount: Path) -> None:
    write("parquet", rows_with(1), mount / "trusted", masters=1, settings={"output.trusted_mounts": f"/x, {mount}/"})
    assert read_ids("parquet", mount / "trusted") == [1]
