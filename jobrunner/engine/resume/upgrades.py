"""Finished work of another release. It is reused like any other, but a run that cannot reuse it stops.

Within a release, a user knows what has changed, and expects those tasks to run again. After an upgrade, the difference
may be ours, and the user would pay for all calls again without having changed anything.
"""

import sys

import jobrunner
from jobrunner.engine.shuffle.files.blocks import ROWS_VERSION
from jobrunner.support.spelling import option

# Names in `Environment.values`. The release is recorded, but is no reason to run a task again.
RELEASE = "package jobrunner"
ROWS_FORMAT = "the format of the shuffle"
PYTHON = "the version of Python"


def release_values() -> dict[str, str]:
    return {RELEASE: jobrunner.__version__, ROWS_FORMAT: str(ROWS_VERSION)}


def is_of_other_release(environment: dict[str, str]) -> bool:
    return environment[RELEASE] != jobrunner.__version__


def is_of_other_python(environment: dict[str, str]) -> bool:
    """Compare only the minor version, since workers need not have the submitter's patch release."""
    return not environment[PYTHON].startswith(f"{sys.version_info.major}.{sys.version_info.minor}.")


def refusal(environment: dict[str, str], reason: str) -> str:
    """Return the message for work that was finished in this environment, and cannot be reused."""
    release = environment[RELEASE]
    return (
        f"resume: jobrunner {jobrunner.__version__} cannot reuse the tasks that jobrunner {release} has finished, "
        f"because {reason}. They are kept: resume with {release}, or run without {option('resume', True)} to start "
        "afresh"
    )
