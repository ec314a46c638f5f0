"""JobSpec validation and its error messages."""

import pytest

from jobrunner.errors import SpecError
from jobrunner.ids import job_id_from_number
from jobrunner.spec.job import StageNode, job_spec

GOOD: dict[str, object] = {
    "job": job_id_from_number(7),
    "name": "wordcount",
    "inputs": ("a.txt",),
    "output": "out",
    "reducers": 2,
    "stages": (StageNode("map", 0), StageNode("reduce", 0, True, ("map",), output="main")),
}


def test_valid_spec_keeps_its_values() -> None:
    """The plan is built from these values alone."""
    spec = job_spec({**GOOD, "params": {"min-length": "3"}})
    assert (spec.inputs, spec.reducers, spec.if_exists, spec.params) == (("a.txt",), 2, "error", {"min-length": "3"})


def test_uuid_is_converted_to_job_id() -> None:
    """External schedulers identify runs by uuid, and the same run must map to the same job."""
    assert job_spec({**GOOD, "job": "00000000-0000-0000-0000-000000000007"}).job == job_id_from_number(7)


@pytest.mark.parametrize(
    ("key", "value", "line"),
    [
        ("reducers", 0, "reducers: found 0, allowed: at least 1"),
        ("reducers", -1, "reducers: found -1, allowed: an integer"),
        ("reducers", "4", "reducers: found '4', allowed: an integer"),
        ("inputs", (), "inputs: found ()"),
        ("inputs", ("",), "inputs.0: found ''"),
        ("output", "", "output: found ''"),
        ("if_exists", "append", "if_exists: found 'append', allowed: error, replace or replace-all"),
        ("job", "j-7", "not a job id: 'j-7'"),
        ("name", "a\nb", "name: found 'a\\nb'"),
        ("name", "a\n", "name: found 'a\\n'"),
        ("name", 7, "name: found 7"),
        ("if_exist", "replace", "if_exist: no such key; did you mean if_exists?"),
    ],
)
def test_error_names_invalid_field_and_allowed_values(key: str, value: object, line: str) -> None:
    """Exit status 2 comes with one line that explains the fix."""
    with pytest.raises(SpecError) as caught:
        job_spec({**GOOD, key: value})
    assert line in str(caught.value)
    assert "\n" not in str(caught.value)


def test_map_only_job_rejects_reducers() -> None:
    """Otherwise `--reducers 4` on a map-only job would be silently ignored."""
    maps = (StageNode("map", 0, output="main"),)
    assert job_spec({**GOOD, "stages": maps, "reducers": 0}).reducers == 0
    with pytest.raises(SpecError, match="reducers: found 4, allowed: none"):
        job_spec({**GOOD, "stages": maps, "reducers": 4})
