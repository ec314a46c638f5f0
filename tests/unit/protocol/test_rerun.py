"""The command that runs a job again does what the original did, or is not offered."""

import shlex

import pytest

from jobrunner.protocol.rerun import Rerun, rerun_of
from jobrunner.protocol.secret_masking import mask_command
from jobrunner.support.encoding.terminal import escape_controls

RUN = ["jobrunner", "run", "job.py"]


@pytest.mark.parametrize(
    ("given", "offered"),
    [
        ("run a.py 'my  books' --param group_key=land", "run a.py 'my  books' --param group_key=land --resume"),
        ("submit a.py --resume in", "submit a.py --resume in"),
        ("run a.py -- --limit --resume", "run a.py --resume -- --limit --resume"),
        ("run a.py ../in --limit 100", "run a.py ../in --limit 100"),
        ("run a.py in --limit=100", "run a.py in --limit=100"),
        ("streaming -mapper cat", "streaming -mapper cat"),
    ],
)
def test_command_resumes_if_it_can(given: str, offered: str) -> None:
    command = mask_command(["jobrunner", *shlex.split(given)])
    assert rerun_of(command, ["/in"]).command == f"jobrunner {offered}"


@pytest.mark.parametrize(
    "words",
    [["--param", "password=x"], ["--param", "ids=" + "1," * 150, "in"], ["--param", "text=" + "a b" * 99, "in"],
     [f"logs/2026-12-day-{day}.txt" for day in range(60)], ["a b" * 400], ["--param", "separator=\x1f"],
     ["--param", "separator=\t"], ["-"], ["--input=-"], ["/dev/stdin"], ["--config", "/dev/fd/63"],
     ["--file", "/proc/self/fd/11"]],
)  # fmt: skip
def test_command_that_would_differ_is_not_offered(words: list[str]) -> None:
    submitted = mask_command([*RUN, *words])
    for command in (submitted, escape_controls(submitted)):
        rerun = rerun_of(command, [])
        assert (rerun.command, rerun.resume_option) == (None, "--resume")
        assert rerun.obstacle


@pytest.mark.parametrize(
    "param",
    ["max_tokens=100", "token_budget=4096", "tokenizer=bert", "prompt=Continue... please", "end=...", r"sep=\x01"],
)
def test_ordinary_parameter_keeps_the_command(param: str) -> None:
    words = [*RUN, "--param", param]
    assert rerun_of(escape_controls(mask_command(words)), []).command == shlex.join([*words, "--resume"])


@pytest.mark.parametrize("param", ["token=123456", "api_token=1234", "max_tokens=abcDEF", "tokens_pin=1234"])
def test_token_is_still_a_secret(param: str) -> None:
    assert rerun_of(mask_command([*RUN, "--param", param]), []).obstacle == "its command has a secret"


def test_script_offers_its_command_unless_it_has_a_secret() -> None:
    script = "cd '/my jobs' && python etl.py --max-tokens 100"
    assert rerun_of(script, []) == Rerun(script, "resume=True")
    masked = "cd /jobs && " + mask_command(["python", "etl.py", "--password", "x"])
    assert rerun_of(masked, []) == Rerun(None, "resume=True", "its command has a secret")


def test_job_whose_code_names_a_pipe_has_no_command() -> None:
    assert rerun_of(shlex.join(RUN), ["<stdin>"]).command is None
    assert rerun_of(shlex.join(RUN), ["</dev/fd/3>"]).command is None
    assert rerun_of(shlex.join(RUN), ["<items>"]).command is not None


@pytest.mark.parametrize("command", ["", "python etl.py", "python etl.py ..."])
def test_program_has_no_command(command: str) -> None:
    assert rerun_of(command, []) == Rerun(None, "resume=True")
