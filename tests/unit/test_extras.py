"""A missing optional dependency is reported in one line, with the command that installs it."""

import sys

import pytest

from jobrunner.errors import SpecError
from jobrunner.extras import Extra


def test_installed_modules_are_not_imported() -> None:
    Extra("zen", ("this", "json")).require("poetry")
    assert "this" not in sys.modules


@pytest.mark.parametrize("module", ["no_such_module", "no_such_module.inner", "json.no_such_module"])
def test_missing_module_names_command(module: str) -> None:
    with pytest.raises(SpecError, match=rf"^poetry needs {module}, .* on this worker: pip install 'jobrunner\[zen\]'$"):
        Extra("zen", ("json", module)).require("poetry", where="on this worker")
