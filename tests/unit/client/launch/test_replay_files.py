"""The output of `jobrunner replay --output`."""

import errno
import os
from pathlib import Path
from unittest import mock

from jobrunner.client.launch.replay_files import move_part
from jobrunner.commit.directory.paths import hidden_name


def test_nested_partition_moves_to_another_file_system(tmp_path: Path) -> None:
    name = "year=2026/day=1/part-00000.csv"
    (tmp_path / hidden_name(name)).write_text("row")
    with mock.patch.object(os, "rename", side_effect=OSError(errno.EXDEV, "another device")):
        move_part(name, work_directory=tmp_path, output=tmp_path / "out")
    assert (tmp_path / "out" / name).read_text() == "row"
