"""Finished work of another release or Python. It is reused like any other, or a run stops before it pays again.

Within a release, a user knows what has changed, and expects those tasks to run again. After an upgrade, the difference
may be ours, and the user would pay for all calls again without having changed anything.
"""

import sys

import jobrunner
from jobrunner.engine.resume.records import RunRecord
from jobrunner.engine.shuffle.files.blocks import ROWS_VERSION
from jobrunner.support.spelling import option

# Names in `Environment.values`. The release is recorded, but is no reason to run a task again.
RELEASE = "package jobrunner"
ROWS_FORMAT = "the format of the shuffle"
PYTHON = "the version of Python"

# A part of each fingerprint. Those of format 1, which release 0.1.0 wrote, lack it. A hash cannot be converted.
FINGERPRINT_FORMAT = "the format of fingerprints"
FINGERPRINT_VERSION = 2


def release_values() -> dict[str, str]:
    return {RELEASE: jobrunner.__version__, ROWS_FORMAT: str(ROWS_VERSION)}


def is_of_other_release(environment: dict[str, str]) -> bool:
    return environment[RELEASE] != jobrunner.__version__


def is_of_other_python(environment: dict[str, str]) -> bool:
    """Compare only the minor version, since workers need not have the submitter's patch release."""
    return not environment[PYTHON].startswith(f"{sys.version_info.major}.{sys.version_info.minor}.")


def fingerprint_version(run: RunRecord) -> int:
    return int(run.fingerprints[0].parts.get(FINGERPRINT_FORMAT, 1))


def obstacle(run: RunRecord, environment: dict[str, str]) -> str:
    """Return why no task that a run has finished in this environment can be reused, whatever its code is, or ""."""
    # Another Python has other bytecode, so comparing fingerprints would blame the user's functions.
    if is_of_other_python(environment):
        return f"they ran on Python {environment[PYTHON]}"
    if fingerprint_version(run) != FINGERPRINT_VERSION:
        return f"{FINGERPRINT_FORMAT} changed"
    return "" if environment[ROWS_FORMAT] == str(ROWS_VERSION) else f"{ROWS_FORMAT} changed"


def refusal(environment: dict[str, str], reason: str) -> str:
    """Return the message for work that was finished in this environment, and cannot be reused."""
    release = environment[RELEASE]
    python = " on that Python" if is_of_other_python(environment) else ""
    return (
        f"resume: jobrunner {jobrunner.__version__} cannot reuse the tasks that jobrunner {release} has finished, "
        f"because {reason}. They are kept: resume with {release}{python}, or run without {option('resume', True)} "
        "to start afresh"
    )
