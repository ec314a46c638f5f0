"""Paths that a job compares must not be redirected to the worker's copy of their package."""

from pathlib import Path

import pytest

import jobrunner as jr
from jobrunner.engine.program.checks.compared_paths import compares_paths_in
from jobrunner.engine.program.reach import reach_of
from jobrunner.engine.shipping.packing.local_modules import local_files

PETS = Path("/project/pets")
CAT = "/project/pets/cat.png"
IMAGES = [CAT]


class Matcher:
    def __init__(self) -> None:
        self.wanted = CAT

    def __call__(self, path: str) -> bool:
        return path == self.wanted


def other_than(skipped: str):
    return lambda path: path != skipped


@pytest.mark.parametrize(
    ("function", "compares"),
    [
        (lambda row: row["path"] in IMAGES, True),
        (lambda path: path == CAT, True),
        (lambda path: path == str(PETS / "cat.png"), True),
        (lambda path: path.startswith(f"{PETS}/cats"), True),
        (Matcher(), True),
        (other_than(CAT), True),
        (jr.col("path") == CAT, True),
        (jr.col("path").is_in(IMAGES), True),
        (lambda word: word in Path(CAT).read_text(), False),
        (lambda word: CAT is not None and word == PETS.name, False),
        (lambda _: list(map(open, IMAGES)), False),
    ],
)
def test_comparing_differs_from_opening(function, compares: bool) -> None:
    reach = reach_of(function, None, local_files)
    assert compares_paths_in(reach, (f"{PETS}/",), [], local_files) == compares
