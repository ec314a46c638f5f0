"""Options and arguments shared by several commands."""

import inspect
from collections.abc import Callable, Container, Sequence
from pathlib import Path
from typing import Annotated, Any, get_args, get_origin

import msgspec
import typer

from jobrunner.cli.discovery import ClusterOptions
from jobrunner.protocol.run_options import Option, declared, flag_of
from jobrunner.support.errors import SpecError

Command = Callable[..., None]

SlotsOpt = Annotated[
    int | None, typer.Option("--slots", metavar="N", help="Concurrent tasks per worker.  [default: CPUs / workers]")
]
ConfigOpt = Annotated[
    Path | None, typer.Option("--config", metavar="FILE", help="Settings file (TOML). See conf/local.toml.")
]
SetOpt = Annotated[
    list[str] | None, typer.Option("--set", metavar="SECTION.KEY=VALUE", help="Override a setting. Repeatable.")
]
JsonOpt = Annotated[bool, typer.Option("--json", help="Print one JSON object to stdout, and messages to stderr.")]
StaleOpt = Annotated[
    bool, typer.Option("--stale", help="Read from any master. Works without a leader, but may be stale.")
]
ClusterOpt = Annotated[
    str | None, typer.Option("--cluster", metavar="HOST:PORT,...", help="Comma-separated master addresses.")
]
DirOpt = Annotated[Path | None, typer.Option("--dir", metavar="DIR", help="Cluster directory.  [default: .jobrunner]")]
TokenFileOpt = Annotated[
    Path | None,
    typer.Option("--token-file", metavar="FILE", help="File containing the cluster token, if not using --dir."),
]
ConnectTimeoutOpt = Annotated[
    float | None,
    typer.Option("--connect-timeout", metavar="S", help="Exit 3 after S seconds without a response.  [default: 60]"),
]
JobArg = Annotated[
    str, typer.Argument(metavar="JOB", help="Job id or a unique prefix, such as j-06f0.", show_default=False)
]


class JobArguments(msgspec.Struct, frozen=True):
    """The arguments of `run` and `submit` that describe a job."""

    target: str | Callable[[], Any]  # `streaming` and `mrjob` pass a function that returns a `target.JobTarget`.
    options: dict[str, Any]  # The run options that were given, not yet validated.
    overrides: dict[str, Any]  # The fields of Job that were given.

    @property
    def is_hadoop_job(self) -> bool:
        """True for a Hadoop Streaming or mrjob job. As in those systems, its counters are printed at the end."""
        return not isinstance(self.target, str)


def _cluster_options(
    *,
    cluster: ClusterOpt = None,
    directory: DirOpt = None,
    token_file: TokenFileOpt = None,
    connect_timeout: ConnectTimeoutOpt = None,
) -> ClusterOptions:
    return ClusterOptions(cluster, directory, token_file, connect_timeout)


def _job_positionals(
    *,
    target: Annotated[
        str,
        typer.Argument(
            metavar="TARGET",
            help="Job to run: path/to/file.py, path/to/file.py:NAME or package.module:NAME. NAME defaults to `job`.",
            show_default=False,
        ),
    ],
    inputs: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="INPUT", help="Files, directories, quoted globs, URLs, or - for stdin.", show_default=False
        ),
    ] = None,
) -> None:
    """The positional arguments of `run` and `submit`."""


def _job_overrides(
    *,
    input_format: Annotated[
        str | None,
        typer.Option(
            "--input-format",
            metavar="NAME[:K=V,...]",
            help="Such as jsonl, csv, files or delta:version=3.  [default: the job's format]",
        ),
    ] = None,
    files: Annotated[
        list[str] | None,
        typer.Option(
            "--file",
            metavar="PATH",
            help="File to ship with the job, opened by name. PATH#NAME renames it. Repeatable.",
        ),
    ] = None,
    archives: Annotated[
        list[str] | None,
        typer.Option("--archive", metavar="PATH", help="Archive to ship and unpack into a directory of the same name."),
    ] = None,
    output_format: Annotated[
        str | None,
        typer.Option(
            "--output-format",
            metavar="NAME[:K=V,...]",
            help="Such as parquet or delta:partition_by=day.  [default: the job's format]",
        ),
    ] = None,
    requirements: Annotated[
        str | None, typer.Option("--requirements", metavar="FILE", help="uv.lock, pylock.toml or requirements.txt.")
    ] = None,
    check_versions: Annotated[
        bool | None,
        typer.Option("--check-versions/--no-check-versions", help="Fail if workers have other package versions."),
    ] = None,
    depends_on: Annotated[
        list[str] | None,
        typer.Option(
            "--depends-on",
            metavar="URL",
            help="File, directory or glob whose change makes --resume rerun all tasks, or `none`. Repeatable.",
        ),
    ] = None,
    env: Annotated[
        list[str] | None,
        typer.Option("--env", metavar="NAME", help="Environment variable to pass to tasks, as a secret. Repeatable."),
    ] = None,
    cpus: Annotated[
        float | None, typer.Option("--cpus", metavar="N", help="CPUs per task.  [default: one slot's share]")
    ] = None,
    memory: Annotated[
        str | None,
        typer.Option("--memory", metavar="SIZE", help="Memory per task, such as 4GiB.  [default: one slot's share]"),
    ] = None,
    gpus: Annotated[float | None, typer.Option("--gpus", metavar="N", help="GPUs per task.  [default: 0]")] = None,
    expensive: Annotated[
        bool | None, typer.Option("--expensive", help="Map and reduce are slow or paid for, so use small tasks.")
    ] = None,
    concurrency: Annotated[
        int | None,
        typer.Option("--concurrency", metavar="N", help="Calls of map in flight per task.  [default: 16 if async]"),
    ] = None,
    rate_limit: Annotated[
        float | None,
        typer.Option("--rate-limit", metavar="N", help="Map calls per second in the whole job.  [default: no limit]"),
    ] = None,
) -> None:
    """The options that override the Job fields of the same names. List options extend the job's lists."""


def takes_cluster(command: Command) -> Command:
    """Add the options that identify a cluster, passed to the command as `where`."""
    return _add_options(command, "where", _cluster_options, after=_parameters(_cluster_options))


def takes_job(group: Any, **optional: str) -> Callable[[Command], Command]:
    """Add the job's target and the run options in the TypedDict `group`, passed to the command as `arguments`.

    `optional` names required options that this command does not require, each with a description of its default.
    """
    options = {name: option for name, option in declared(group).items() if option.kind.flag_type is not None}
    overrides = _parameters(_job_overrides)
    parameters = []
    for name, option in options.items():
        default_text = optional.get(name, option.default_text)
        required = name in group.__required_keys__ and name not in optional
        parameters.append(_run_option(name, option, default_text, required=required))

    def make(*, target: str, inputs: list[str] | None, **values: Any) -> JobArguments:
        values["input"] = [*(inputs or ()), *(values["input"] or ())]
        present = {name: value for name, value in values.items() if value not in (None, [])}
        return JobArguments(
            target,
            options={name: _option_value(name, options[name], present[name]) for name in options if name in present},
            overrides={field.name: present[field.name] for field in overrides if field.name in present},
        )

    before = [*_parameters(_job_positionals), *parameters, *overrides]
    return lambda command: _add_options(command, "arguments", make, before=before)


def takes_options_of(other: Command, *, without: Container[str]) -> Callable[[Command], Command]:
    """Add the parameters of another command, passed to the command as the dict `options`."""
    after = [parameter for parameter in _parameters(other) if parameter.name not in without]
    return lambda command: _add_options(command, "options", dict, after=after)


def _run_option(name: str, option: Option, default_text: str, *, required: bool) -> inspect.Parameter:
    """Return the Typer parameter for a run option. Its value is None if the option is not given."""
    flag_type = option.kind.flag_type
    if get_origin(flag_type) is Annotated:
        flag_type, *_ = get_args(flag_type)
    text = option.help
    value_type: Any = str
    if get_origin(flag_type) in (tuple, dict):
        value_type = list[str]
        text += " Repeatable."
    elif flag_type in (bool, int, float):
        value_type = flag_type
    if default_text:
        text += f"  [default: {default_text}]"
    info = typer.Option(flag_of(name, option), metavar=option.kind.metavar or None, help=text, show_default=False)
    parameter = inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, annotation=Annotated[value_type | None, info])
    if required:
        return parameter
    return parameter.replace(default=None)


def _option_value(name: str, option: Option, value: Any) -> object:
    """Convert the repeated NAME=VALUE arguments of a dict option. Other values need no conversion."""
    if get_origin(option.kind.flag_type) is not dict:
        return value
    pairs = {}
    for text in value:
        key, equals, rest = text.partition("=")
        if not equals or not key:
            raise SpecError(f"{flag_of(name, option)} must have the form NAME=VALUE, not {text!r}")
        pairs[key] = rest
    return pairs


def _add_options(
    command: Command,
    name: str,
    make: Callable[..., object],
    *,
    before: Sequence[inspect.Parameter] = (),
    after: Sequence[inspect.Parameter] = (),
) -> Command:
    """Add parameters before and after the command's own. The command gets `make(**their values)` as `name`."""

    def with_options(**values: Any) -> None:
        value = make(**{parameter.name: values.pop(parameter.name) for parameter in (*before, *after)})
        command(**{name: value}, **values)

    # Typer reads the options from the signature.
    existing = [parameter for parameter in _parameters(command) if parameter.name != name]
    parameters = [parameter.replace(kind=inspect.Parameter.KEYWORD_ONLY) for parameter in (*before, *existing, *after)]
    with_options.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    with_options.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
    with_options.__name__ = command.__name__
    with_options.__doc__ = command.__doc__
    return with_options


def _parameters(function: Callable[..., object]) -> list[inspect.Parameter]:
    return list(inspect.signature(function, eval_str=True).parameters.values())
