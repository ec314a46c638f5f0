"""The `streaming` and `mrjob` commands, which work like `run` but take jobs written for other systems."""

import inspect
import os
from collections.abc import Callable
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from jobrunner.cli.commands.run import run
from jobrunner.cli.options import takes_options_of
from jobrunner.support.errors import SpecError
from jobrunner.support.extras import Extra

if TYPE_CHECKING:
    from jobrunner.cli.target import JobTarget
    from jobrunner.client.job import Job
    from jobrunner.compat.steps import SideFiles

# The options of `run` that these commands omit, because Hadoop and mrjob have equivalents or they would have no effect.
# `resume` would be unsafe, because jobrunner cannot detect whether an external program has changed.
# `limit` would have no effect on mrjob's `mapper_raw`, which opens its input file itself.
_OMITTED_OPTIONS = (
    "target", "inputs", "input", "params", "files", "archives", "input_format", "output_format", "concurrency",
    "expensive", "rate_limit", "resume", "ignore_code_changes", "depends_on", "limit",
)  # fmt: skip
_MRJOB = Extra("mrjob", ("mrjob", "pipes", "distutils"))


def _refuse_resume(is_given: bool) -> None:
    if is_given:
        raise SpecError("--resume: not supported for Hadoop jobs, because changes to their programs cannot be detected")


_RefusedResume = Annotated[bool, typer.Option("--resume", hidden=True, callback=_refuse_resume)]


@takes_options_of(run, without=(*_OMITTED_OPTIONS, "output", "reducers"))
def streaming(
    options: dict[str, Any],
    words: Annotated[list[str] | None, typer.Argument(metavar="HADOOP_OPTIONS", show_default=False)] = None,
    resume: _RefusedResume = False,
) -> None:
    """Run a Hadoop Streaming job and wait for it to finish.

    Takes the arguments of `mapred streaming`, and the options below. Without -output, the result is printed.

    \b
    Hadoop's options:
      -input PATH...  -output DIR  -mapper COMMAND  -reducer COMMAND|aggregate|NONE
      -combiner COMMAND  -numReduceTasks N  -partitioner CLASS  -inputformat CLASS
      -outputformat CLASS  -file PATH...  -files A,B#NAME  -archives A,B#NAME
      -cmdenv NAME=VALUE  -D PROPERTY=VALUE  -conf FILE

    \b
    Examples:
      jobrunner streaming -input in -output out -mapper map.py -reducer reduce.py -file map.py reduce.py
      jobrunner streaming -input logs -mapper 'cut -f 1' -reducer 'uniq -c' --workers 2
    """
    from jobrunner.compat.command_line import CommandLine

    line = CommandLine.parse(words or [])
    is_remote = any(options[name] for name in ("cluster", "directory", "ray", "ray_address", "requirements"))
    runs_here = not is_remote and not os.environ.get("JOBRUNNER_CLUSTER")

    def build(files: "SideFiles") -> "Job":
        from jobrunner.compat.streaming import streaming_job

        return streaming_job(line, files, runs_here=runs_here)

    _run(build, "streaming", options | {"output": line.output})


@takes_options_of(run, without=_OMITTED_OPTIONS)
def mrjob(
    options: dict[str, Any],
    script: Annotated[
        str, typer.Argument(metavar="SCRIPT", help="Path or module, optionally with :CLASS.", show_default=False)
    ],
    words: Annotated[
        list[str] | None,
        typer.Argument(metavar="INPUT", help="Inputs, then -- and the script's own options.", show_default=False),
    ] = None,
    resume: _RefusedResume = False,
) -> None:
    """Run an mrjob script and wait for it to finish.

    All steps form one job. Without --output, the result is printed. Needs the library mrjob, version 0.7.4.

    \b
    Examples:
      jobrunner mrjob word_count.py books/ --output counts
      jobrunner mrjob grep.py logs/ --workers 2 -- --expression ERROR --jobconf mapreduce.job.reduces=4
    """
    _MRJOB.require("`jobrunner mrjob`")
    arguments = words or []
    outputs = {options["output"], *_output_dirs(arguments)} - {None}
    if len(outputs) > 1:
        raise SpecError(f"a job has only one output, but the arguments name {' and '.join(sorted(outputs))}")
    output = next(iter(outputs), None)

    def build(files: "SideFiles") -> "Job":
        from jobrunner.compat.mrjob_jobs import mrjob_job

        return mrjob_job(script, arguments, files, output=output)

    _run(build, Path(script.removesuffix(".py")).name, options | {"output": output})


def _output_dirs(arguments: list[str]) -> list[str]:
    """Return the values of mrjob's own output option, which `run` needs before it loads the script."""
    values = [value for flag, value in pairwise(arguments) if flag in ("-o", "--output-dir")]
    return values + [word.partition("=")[2] for word in arguments if word.startswith("--output-dir=")]


def _run(build: "Callable[[SideFiles], Job]", name: str, options: dict[str, Any]) -> None:
    with ExitStack() as stack:

        def load() -> "JobTarget":
            from jobrunner.cli.target import JobTarget
            from jobrunner.compat.steps import SideFiles

            return JobTarget(build(stack.enter_context(SideFiles())), name)

        defaults = {parameter.name: parameter.default for parameter in inspect.signature(run).parameters.values()}
        run(**defaults | options | {"target": load})
