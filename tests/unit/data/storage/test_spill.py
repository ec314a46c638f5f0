"""A local run spills to a disk, unless the user has named a directory."""

import tempfile

import pytest

from jobrunner.data.storage import spill
from jobrunner.data.storage.mounts import Mount


@pytest.mark.parametrize(
    ("in_memory", "variable", "expected"),
    [([], "", "/tmp"), (["/tmp"], "", "/var/tmp"), (["/tmp"], "/tmp", "/tmp"), (["/tmp", "/var"], "", "cache")],
)
def test_spills_avoid_memory(monkeypatch, tmp_path, in_memory, variable, expected):
    mounts = {point: Mount("tmpfs", "tmpfs", "") for point in in_memory}
    monkeypatch.setattr(spill, "read_mounts", lambda: mounts | {str(tmp_path.resolve()): Mount("disk", "ext4", "")})
    monkeypatch.setattr(tempfile, "tempdir", "/tmp")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    for name in ("TMPDIR", "TEMP", "TMP"):
        monkeypatch.setenv(name, variable)
    assert spill.spill_directory() == expected.replace("cache", f"{tmp_path}/jobrunner-tmp")
