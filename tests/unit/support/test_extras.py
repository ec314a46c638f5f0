"""A missing optional dependency is reported in one line, with the command that installs it."""

import re
import sys
import tomllib
from pathlib import Path

import pytest

from jobrunner.support.errors import SpecError
from jobrunner.support.extras import DEPENDENCIES, REQUIREMENTS, Extra, is_jobrunner

ROOT = Path(__file__).parents[3]


def test_installed_modules_are_not_imported() -> None:
    Extra("zen", ("this", "json")).require("poetry")
    assert "this" not in sys.modules


@pytest.mark.parametrize("module", ["no_such_module", "no_such_module.inner", "json.no_such_module"])
def test_missing_module_names_command(module: str) -> None:
    with pytest.raises(SpecError, match=rf"^poetry needs {module}, .* on this worker: pip install 'warcio>=[0-9.]+'$"):
        Extra("warc", ("json", module)).require("poetry", where="on this worker")


def test_commands_name_requirements_of_the_extras() -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    assert set(REQUIREMENTS) == set(extras) - {"docs", "test", "test-all"}
    for name, requirements in REQUIREMENTS.items():
        assert {one.replace('"', "'") for one in requirements} <= set(extras[name])


def test_nothing_installs_jobrunner_by_name() -> None:
    """The name on PyPI belongs to an unrelated project."""
    by_name = re.compile(
        r"""\bjobrunner(\[|[=>]=)|\b(pip[3x]?|uv|conda) (\w+ )?(install|add)( -\S+)* ['"]?jobrunner\b"""
    )
    patterns = (
        "*.md",
        "conf/*",
        "docs/**/*.md",
        "examples/**/*.py",
        "jobrunner/**/*.py",
        "jobrunner/cluster/web/static/*.js",
    )
    files = [file for pattern in patterns for file in ROOT.glob(pattern)]
    found = {file.name for file in files if by_name.search(file.read_text())}
    assert not found


def test_requirement_is_recognized_by_name_only() -> None:
    assert all(map(is_jobrunner, ["jobrunner", "JobRunner>=1", "jobrunner[s3]", "jobrunner ; os_name == 'posix'"]))
    assert not any(
        map(is_jobrunner, ["jobrunner-formats", "jobrunner @ https://host/jobrunner.whl", "./jobrunner.whl"])
    )


def test_supported_ranges_are_those_of_the_project() -> None:
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    assert list(DEPENDENCIES) == [line.partition(";")[0] for line in declared]
