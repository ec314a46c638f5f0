"""Job as an immutable value validated on construction, and bundling of its functions."""

import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import jobrunner
from jobrunner import Input, Job, Step, Sum
from jobrunner.engine.graph.stages import StageFunctions
from jobrunner.engine.shipping.bundle import open_code
from jobrunner.engine.shipping.packing.pickling import pack_job
from jobrunner.support.errors import SpecError
from jobrunner.testing import run_inline


def words(line: str) -> Iterator[tuple[str, int]]:
    for word in line.split():
        yield word, 1


def test_importing_jobrunner_loads_no_heavy_dependencies() -> None:
    """Masters, `--help` and user modules all import it, and pyarrow alone would add about a third of a second."""
    heavy = "pyarrow", "numpy", "pydantic", "aiohttp", "asyncio", "fsspec", "typer"
    code = (
        "import sys, jobrunner\n"
        "from jobrunner import batch, Job, Sum\n"
        f"print([name for name in {heavy!r} if name in sys.modules])"
    )
    root = Path(__file__).parents[3]
    answer = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, cwd=root)
    assert answer.stdout.strip() == "[]"


def test_all_public_names_resolve() -> None:
    """A lazy export with the wrong module would otherwise fail only for users."""
    assert all(getattr(jobrunner, name) is not None for name in jobrunner.__all__)
    assert set(jobrunner.__all__) <= set(dir(jobrunner))
    with pytest.raises(AttributeError, match="nosuch"):
        _ = jobrunner.nosuch


def test_job_is_immutable() -> None:
    """A job modified after planning would differ from the one that runs."""
    job = Job(map=words, reduce=Sum())
    assert job == Job(map=words, reduce=Sum()) and job._graph.stages[0].functions == StageFunctions(words, Sum())
    with pytest.raises(AttributeError):
        job.name = "x"  # type: ignore[misc]


@pytest.mark.parametrize(
    ("arguments", "line"),
    [
        ({}, "a job needs map="),
        ({"map": 3}, "map= must be a function of one record, not 3"),
        ({"map": words, "reduce": "sum"}, "reduce= must be a function"),
        ({"map": words, "combine": Sum()}, "combine= needs a reduce function"),
        ({"map": words, "partition": hash}, "partition= needs a reduce function"),
        ({"map": words, "sort_values": True}, "sort_values=True needs a reduce function"),
        ({"map": words, "input_format": "xml"}, "input_format must be text, csv"),
        ({"map": words, "output_format": 3}, "output_format must be text, csv"),
        ({"map": words, "reduce": Sum(), "partition": 3}, "partition= must be a function"),
        ({"steps": [Step(map=words, reduce=Sum())], "sort_values": True}, "steps= cannot be combined with"),
        ({"steps": [Step(map=words)], "map": words}, "steps= cannot be combined with map"),
        ({"steps": [words]}, "steps= must be a list of Step"),
    ],
)
def test_invalid_job_is_rejected_on_construction(arguments: dict[str, Any], line: str) -> None:
    """The traceback then points to the user's file rather than to a worker."""
    with pytest.raises(SpecError) as caught:
        Job(**arguments)
    assert line in str(caught.value)


def test_single_step_is_equivalent_to_plain_job() -> None:
    assert Job(steps=[Step(map=words, reduce=Sum())])._graph == Job(map=words, reduce=Sum())._graph


def test_map_of_the_only_input_replaces_that_of_the_job() -> None:
    job = Job(map=words, inputs=[Input("a", map=lambda line: [(line, 0)])])
    assert run_inline(job, ["a b"]) == [("a b", 0)]


def test_functions_round_trip_through_bundle() -> None:
    bundle = open_code(pack_job(Job(map=words, reduce=Sum())._graph))
    step = bundle.load().stages["map"]
    assert list(step.map("a b")) == [("a", 1), ("b", 1)] and step.reduce == Sum() and step.combine is None
    assert bundle.python == f"{sys.version_info.major}.{sys.version_info.minor}"
    assert str(Path(__file__).parents[3]) in bundle.sys_path or str(Path(__file__).parent) in bundle.sys_path


def test_lambdas_and_closures_are_supported() -> None:
    least = 2
    step = open_code(pack_job(Job(map=lambda line: [(line, least)])._graph)).load().stages["map"]
    assert step.map("x") == [("x", 2)]


def test_pickling_error_names_function_and_variable() -> None:
    """`cannot pickle '_thread.lock' object` alone does not locate the problem."""
    held = threading.Lock()

    def holding(line: str) -> Iterator[tuple[str, int]]:
        with held:
            yield line, 1

    with pytest.raises(SpecError) as caught:
        pack_job(Job(map=words, reduce=Sum(), combine=holding)._graph)
    assert "combine: function " in str(caught.value) and "holding" in str(caught.value)
    assert "refers to 'held'" in str(caught.value) and "lock" in str(caught.value)


def test_inputs_and_steps_cannot_be_appended_to() -> None:
    """The job would run without the appended input."""
    job = Job(inputs=[Input("a.txt")], steps=[Step(map=str.split)])
    assert isinstance(job.inputs, tuple) and isinstance(job.steps, tuple)
