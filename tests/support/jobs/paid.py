"""Functions that log each call in the working directory, or in `param("folder")`, for the tests of `cache=`."""

import os
import uuid
from pathlib import Path

import jobrunner as jr


def pay(*arguments: object) -> None:
    with open(os.path.join(jr.param("folder", "."), "calls.log"), "a") as log:
        log.write(f"{' '.join(map(str, arguments))}\n")


def paid(folder: Path = Path()) -> list[str]:
    """Return the arguments of the calls since the last time."""
    log = folder / "calls.log"
    calls = log.read_text().splitlines() if log.exists() else []
    log.unlink(missing_ok=True)
    return calls


def ask(*arguments: object) -> str:
    """Answer differently each time, as a model does."""
    pay(*arguments)
    return f"{arguments[0]} {uuid.uuid4().hex}"
