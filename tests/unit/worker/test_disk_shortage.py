"""How much map output a worker asks to delete."""

import pytest

from jobrunner.worker.directory import lacking_bytes, open_directory

MIB = 1 << 20


@pytest.mark.parametrize(("kept_mib_max", "lacks_mib"), [(8, 1), (16, 0), (0, 0)])
def test_lowered_limit_on_finished_work_bounds_map_output(kept_mib_max, lacks_mib, tmp_path, monkeypatch):
    # The disk itself must not be low.
    monkeypatch.setattr("jobrunner.worker.directory._RESERVE_BYTES_MAX", 4 * MIB)
    directory = open_directory(str(tmp_path / "worker"), "cluster")
    (tmp_path / "worker/blocks/output").write_bytes(b"x" * 7 * MIB)

    assert lacking_bytes(directory, kept_mib_max * MIB) // MIB == lacks_mib
