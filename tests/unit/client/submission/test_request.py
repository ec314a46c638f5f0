"""The validation of a run's options against its job, and its error messages."""

from typing import Any

import pytest

from jobrunner import Job, Sum
from jobrunner.client.submission.requests import make_request
from jobrunner.support.errors import SpecError

JOB = Job(map=str.split, reduce=Sum())
GOOD: dict[str, Any] = {"input": ("a.txt",), "output": "out", "reducers": 2}


def test_valid_request_keeps_its_values() -> None:
    """The plan is built from these values alone."""
    request = make_request(JOB, **GOOD, params={"min-length": 3})
    assert (request.input, request.output, request.params) == ((("a.txt",),), "out", {"min-length": "3"})
    assert (request.name, request.options["reducers"], request.options["mode"]) == ("split", 2, "error")


def test_each_run_of_a_key_has_its_own_id() -> None:
    first, second = (make_request(JOB, **GOOD, job_id="scheduled__2026-12-02T00:00:00+00:00") for _ in range(2))
    assert first.key == second.key and first.key.text == "scheduled__2026-12-02T00:00:00+00:00"
    assert first.job != second.job


@pytest.mark.parametrize(
    ("key", "value", "line"),
    [
        ("reducers", 0, "reducers= must be at least 1"),
        ("reducers", -1, "reducers= must be an integer of at least 0, not -1"),
        ("reducers", "4", "reducers= must be an integer of at least 0, not '4'"),
        ("reducers", 1_000_001, "reducers= must be an integer from 1 to 1000000, not 1000001"),
        ("input", (), "the job has no input"),
        ("input", ("",), "input 1 is an empty string"),
        ("output", "", "output= must be the path or URL of a directory"),
        ("mode", "append", 'mode="append" needs a Delta, Iceberg or database table'),
        ("job_id", "", "job_id= must be text of 1 to 200 characters"),
        ("job_id", "x" * 201, "must be text of 1 to 200 characters"),
        ("name", "a\nb", "without control characters, not 'a\\nb'"),
        ("name", "a\n", "without control characters, not 'a\\n'"),
        ("name", "a" * 201, "must be text of 1 to 200 characters"),
        ("name", 7, "name= must be text, not 7"),
    ],
)
def test_error_names_invalid_field_and_allowed_values(key: str, value: object, line: str) -> None:
    """Exit status 2 comes with one line that explains the fix."""
    with pytest.raises(SpecError) as caught:
        make_request(JOB, **{**GOOD, key: value})
    assert line in str(caught.value)
    assert "\n" not in str(caught.value)


def test_map_only_job_rejects_reducers() -> None:
    """Otherwise `--reducers 4` on a map-only job would be silently ignored."""
    job = Job(map=str.split)
    assert make_request(job, **{**GOOD, "reducers": 0}).options["reducers"] == 0
    with pytest.raises(SpecError, match="reducers=4 cannot be used"):
        make_request(job, **{**GOOD, "reducers": 4})
