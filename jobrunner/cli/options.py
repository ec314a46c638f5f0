"""Options and arguments shared by several commands."""

import inspect
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer

from jobrunner.cli.connect import ClusterOptions
from jobrunner.protocol.values import DEFAULT_QUEUE, Priority

TargetArg = Annotated[
    str,
    typer.Argument(
        metavar="TARGET",
        help="Job to run: path/to/file.py, path/to/file.py:NAME or package.module:NAME. NAME defaults to `job`.",
        show_default=False,
    ),
]
InputsArg = Annotated[
    list[str] | None,
    typer.Argument(metavar="INPUT", help="Input files, directories, quoted globs or URLs.", show_default=False),
]
InputOpt = Annotated[
    list[str] | None, typer.Option("--input", metavar="URL", help="Additional input. Repeatable.", show_default=False)
]
OutputOpt = Annotated[str, typer.Option("--output", metavar="URL", help="Output directory to create.")]
OutputOrNoneOpt = Annotated[
    str | None,
    typer.Option("--output", metavar="URL", help="Output directory to create.  [default: print the result]"),
]
ReducersOpt = Annotated[
    int | None, typer.Option("--reducers", metavar="N", help="Number of output files.  [default: one per slot]")
]
ParamOpt = Annotated[
    list[str] | None,
    typer.Option("--param", metavar="K=V", help="Job parameter, read with param(K). Repeatable."),
]
FileOpt = Annotated[
    list[str] | None,
    typer.Option(
        "--file", metavar="PATH", help="File to ship with the job, opened by name. PATH#NAME renames it. Repeatable."
    ),
]
ArchiveOpt = Annotated[
    list[str] | None,
    typer.Option("--archive", metavar="PATH", help="Archive to ship and unpack into a directory of the same name."),
]
RequirementsOpt = Annotated[
    str | None,
    typer.Option("--requirements", metavar="FILE", help="Requirements file to install on the workers."),
]
IfExistsOpt = Annotated[
    str, typer.Option("--if-exists", metavar="error|replace", help="Action to take if the output already exists.")
]
JobIdOpt = Annotated[
    str | None,
    typer.Option("--job-id", metavar="UUID", help="Job id to use. Resubmitting with the same id is idempotent."),
]
SlotsOpt = Annotated[
    int | None,
    typer.Option("--slots", metavar="N", help="Concurrent tasks per worker.  [default: CPUs / workers]"),
]
ConfigOpt = Annotated[
    Path | None, typer.Option("--config", metavar="FILE", help="Settings file (TOML). See conf/local.toml.")
]
SetOpt = Annotated[
    list[str] | None,
    typer.Option("--set", metavar="SECTION.KEY=VALUE", help="Override a setting. Repeatable."),
]
JsonOpt = Annotated[bool, typer.Option("--json", help="Print one JSON object to stdout, and messages to stderr.")]
StaleOpt = Annotated[
    bool, typer.Option("--stale", help="Read from any master. Works without a leader, but may be stale.")
]
ClusterOpt = Annotated[
    str | None, typer.Option("--cluster", metavar="ADDR,ADDR", help="Comma-separated master addresses (host:port).")
]
DirOpt = Annotated[Path | None, typer.Option("--dir", metavar="DIR", help="Cluster directory.  [default: .jobrunner]")]
TokenFileOpt = Annotated[
    Path | None,
    typer.Option("--token-file", metavar="FILE", help="File containing the cluster token, if not using --dir."),
]
ReachOpt = Annotated[
    float | None,
    typer.Option("--reach-timeout", metavar="S", help="Exit 3 after S seconds without a response.  [default: 60]"),
]
JobArg = Annotated[
    str,
    typer.Argument(metavar="JOB", help="Job id or a unique prefix, such as j-06f0.", show_default=False),
]


class SharingOptions(msgspec.Struct, frozen=True):
    """Options that determine a job's share of the slots."""

    queue: str
    priority: str
    slots_max: int | None
    user: str


class ResourceOptions(msgspec.Struct, frozen=True):
    """The per-task resource request. None keeps the value from the job file."""

    cpus: float | None
    memory: str | None
    gpus: int | None


def _cluster_options(
    *,
    cluster: ClusterOpt = None,
    directory: DirOpt = None,
    token_file: TokenFileOpt = None,
    reach_timeout: ReachOpt = None,
) -> ClusterOptions:
    return ClusterOptions(cluster, directory, token_file, reach_timeout)


def _sharing_options(
    *,
    queue: Annotated[str, typer.Option("--queue", metavar="NAME", help="Queue to submit the job to.")] = DEFAULT_QUEUE,
    priority: Annotated[
        str,
        typer.Option(
            "--priority",
            metavar="LEVEL",
            help="Priority among your jobs in the queue: very-high, high, normal, low or very-low.",
        ),
    ] = Priority.NORMAL.value,
    slots_max: Annotated[
        int | None,
        typer.Option("--slots-max", metavar="N", help="Maximum slots used at once.  [default: no limit]"),
    ] = None,
    user: Annotated[
        str, typer.Option("--user", metavar="NAME", help="Submit on behalf of another user, using their share.")
    ] = "",
) -> SharingOptions:
    return SharingOptions(queue, priority, slots_max, user)


def _resource_options(
    *,
    cpus: Annotated[
        float | None,
        typer.Option("--cpus", metavar="N", help="CPUs per task.  [default: one slot's share]"),
    ] = None,
    memory: Annotated[
        str | None,
        typer.Option("--memory", metavar="SIZE", help="Memory per task, such as 4GiB.  [default: one slot's share]"),
    ] = None,
    gpus: Annotated[int | None, typer.Option("--gpus", metavar="N", help="GPUs per task.  [default: 0]")] = None,
) -> ResourceOptions:
    return ResourceOptions(cpus, memory, gpus)


def takes_cluster(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options that identify a cluster, passed to the command as `where`."""
    return _add_options(command, "where", _cluster_options)


def takes_sharing(command: Callable[..., None]) -> Callable[..., None]:
    """Add the slot-sharing options, passed to the command as `sharing`."""
    return _add_options(command, "sharing", _sharing_options)


def takes_resource_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the per-task resource options, passed to the command as `resources`."""
    return _add_options(command, "resources", _resource_options)


def _add_options(command: Callable[..., None], name: str, make: Callable[..., object]) -> Callable[..., None]:
    """Add the parameters of `make` as options, and pass its result to the command as `name`."""
    added = _parameters(make)

    def with_options(**given: Any) -> None:
        value = make(**{one.name: given.pop(one.name) for one in added})
        command(**{name: value}, **given)

    # Typer reads the options from the signature.
    shown = [one for one in _parameters(command) if one.name != name] + added
    keyword = inspect.Parameter.KEYWORD_ONLY
    with_options.__signature__ = inspect.Signature([one.replace(kind=keyword) for one in shown])  # type: ignore[attr-defined]
    with_options.__annotations__ = {one.name: one.annotation for one in shown}
    with_options.__name__, with_options.__doc__ = command.__name__, command.__doc__
    return with_options


def _parameters(function: Callable[..., object]) -> list[inspect.Parameter]:
    return list(inspect.signature(function, eval_str=True).parameters.values())
