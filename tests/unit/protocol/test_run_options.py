"""Every front end derives its run options from the same declarations."""

from typing import Annotated, Any

import pytest
import typer
from typer.testing import CliRunner

import jobrunner as jr
from jobrunner import Job
from jobrunner.cli.app import make_app
from jobrunner.cli.options import JobArguments, takes_job
from jobrunner.client.submission.requests import make_request
from jobrunner.protocol.client import SubmitJob
from jobrunner.protocol.run_options import (
    Option,
    RunOptions,
    SubmitOptions,
    declared,
    flag_of,
    integer,
    resolve_options,
    typed,
)
from jobrunner.protocol.values import Priority
from jobrunner.support.errors import SpecError
from jobrunner.support.spelling import spelled_as_flags
from tests.support.fakes.cli import FakeMasters, client_over, invoke, masters  # noqa: F401 - a fixture

JOB = Job(map=str.split)


def flags(command: str) -> set[str]:
    parameters = typer.main.get_command(make_app(command)).commands[command].params  # type: ignore[attr-defined]
    return {flag for parameter in parameters for flag in parameter.opts}


def parse_command_line(group: type, arguments: list[str]) -> dict[str, Any]:
    app, seen = typer.Typer(), []

    @app.command()
    @takes_job(group)
    def command(arguments: JobArguments) -> None:
        seen.append(arguments.options)

    result = CliRunner().invoke(app, arguments, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return seen[0]


def test_front_ends_have_same_options_and_defaults() -> None:
    submit, run = declared(SubmitOptions), declared(RunOptions)
    assert submit.keys() >= {"input", "output", "job_id"} and run.keys() > submit.keys()
    for command, names, group in (("submit", submit, SubmitOptions), ("run", run, RunOptions)):
        python_only = {name for name in names if declared(group)[name].kind.flag_type is None}
        assert {flag_of(name, declared(group)[name]) for name in names.keys() - python_only} <= flags(command)


def test_one_declaration_adds_option_to_python_and_command_line() -> None:
    class More(SubmitOptions, total=False):
        tries: Annotated[int, Option(integer(1), "How often to try.", 2)]
        dry_run: Annotated[bool, Option(typed(bool, "True or False"), "Only plan the job.", False)]

    assert resolve_options(More, {"output": "out"})["tries"] == 2
    assert parse_command_line(More, ["job.py", "--output=out"]) == {"output": "out"}
    given = parse_command_line(More, ["job.py", "a", "--input=b", "--output=out", "--dry-run", "--tries", "5"])
    assert given == {"input": ["a", "b"], "output": "out", "dry_run": True, "tries": 5}


@pytest.mark.parametrize(("words", "name"), [((), "wordcount"), (("--name", "nightly"), "nightly")])
def test_job_name_defaults_to_file_name(masters: FakeMasters, words: tuple[str, ...], name: str) -> None:  # noqa: F811
    invoke("submit", "wordcount.py", "in.txt", "--output", "out", *words)
    assert [message.name for message in masters.received if isinstance(message, SubmitJob)] == [name]


def test_unknown_or_missing_option_is_refused() -> None:
    with pytest.raises(TypeError, match=r"unknown option 'reducer'; did you mean reducers\?"):
        JOB.run(output="out", reducer=2)  # type: ignore[call-arg]
    with pytest.raises(SpecError, match="needs output="):
        JOB.run(input="in.txt")  # type: ignore[call-arg]
    with client_over(FakeMasters()) as client, pytest.raises(TypeError, match="unknown option 'workers'"):
        client.submit(JOB, output="out", workers=2)  # type: ignore[call-arg]


@pytest.mark.parametrize("role", ["map", "combine", "partition", "reduce"])
def test_job_refuses_a_class_that_its_tasks_cannot_instantiate(role: str) -> None:
    class Model:
        def __init__(self, path: str) -> None: ...
        def __call__(self, *arguments: object) -> None: ...

    functions = {"map": Model("weights"), "reduce": Model("weights"), role: Model}
    with pytest.raises(SpecError, match=rf"{role}: Model\(\) needs arguments"):
        jr.Job(**functions)


def test_mistakes_in_a_call_name_their_fix() -> None:
    class Model:
        def __init__(self, path: str) -> None: ...
        def __call__(self, batch: object) -> None: ...

    rows = jr.from_items([{"n": 1}])
    with pytest.raises(TypeError, match=r"aggregate\(\) takes its reducers as keywords"):
        rows.aggregate(jr.Sum("n"))  # type: ignore[call-arg]
    with pytest.raises(SpecError, match=r"pass an object, Model\(...\)"):
        rows.map_batches(Model)
    with pytest.raises(SpecError, match=r"input.split_bytes \(settings=\) must be"):
        rows.count(settings={"input.split_bytes": -1})


def test_merge_without_keys_is_explained_with_flags() -> None:
    with (
        spelled_as_flags({"mode": "--mode"}),
        pytest.raises(SpecError, match=r"--mode merge .* --output-format NAME:on=id"),
    ):
        jr.Delta(mode="merge")


def test_priority_may_be_enum_member() -> None:
    assert resolve_options(SubmitOptions, {"output": "out", "priority": Priority.HIGH})["priority"] == "high"


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("output", None),
        ("masters", 8),
        ("workers", 0),
        ("slots", True),
        ("reducers", "4"),
        ("params", {"a b": "1"}),
        ("params", {"a\n": "1"}),
        ("params", dict.fromkeys(range(1_001), "")),
        ("queue", None),
        ("settings", ["input.split_bytes=1"]),
    ],
)
def test_error_names_invalid_option(name: str, value: object) -> None:
    with pytest.raises(SpecError, match=f"^{name}= must be .*, not |parameter"):
        resolve_options(RunOptions, {"output": "out", name: value})


@pytest.mark.parametrize(("name", "value"), [("name", "a\udcff"), ("slots_max", 1 << 64)])
def test_error_names_unserializable_option(name: str, value: Any) -> None:
    with pytest.raises(SpecError, match=f"^{name}[:=] "):
        make_request(JOB, input="in", output="out", **{name: value})
