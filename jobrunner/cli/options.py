"""Options and arguments that several commands share."""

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
        help="The job: path/to/file.py, path/to/file.py:NAME or package.module:NAME. Without NAME, it is `job`.",
        show_default=False,
    ),
]
InputsArg = Annotated[
    list[str] | None,
    typer.Argument(metavar="INPUT", help="Files, directories, globs in quotes, or URLs.", show_default=False),
]
InputOpt = Annotated[
    list[str] | None, typer.Option("--input", metavar="URL", help="One more input. Repeatable.", show_default=False)
]
OutputOpt = Annotated[str, typer.Option("--output", metavar="URL", help="Directory to make for the output.")]
OutputOrNoneOpt = Annotated[
    str | None,
    typer.Option("--output", metavar="URL", help="Directory to make for the output.  [default: print the result]"),
]
ReducersOpt = Annotated[
    int | None, typer.Option("--reducers", metavar="N", help="Number of output files.  [default: one for each slot]")
]
ParamOpt = Annotated[
    list[str] | None,
    typer.Option("--param", metavar="K=V", help="A value that the job's functions read by param(K). Repeatable."),
]
FileOpt = Annotated[
    list[str] | None,
    typer.Option(
        "--file", metavar="PATH", help="A file that the job's functions open by name. PATH#NAME renames it. Repeatable."
    ),
]
ArchiveOpt = Annotated[
    list[str] | None,
    typer.Option("--archive", metavar="PATH", help="The same, unpacked into a directory with the archive's name."),
]
RequirementsOpt = Annotated[
    str | None,
    typer.Option("--requirements", metavar="FILE", help="A requirements.txt, whose packages the workers install."),
]
IfExistsOpt = Annotated[
    str, typer.Option("--if-exists", metavar="error|replace", help="Refuse or replace an existing output.")
]
JobIdOpt = Annotated[
    str | None,
    typer.Option("--job-id", metavar="UUID", help="Your own id for the job. The same id again is the same job."),
]
SlotsOpt = Annotated[
    int | None,
    typer.Option("--slots", metavar="N", help="Tasks that a worker runs at once.  [default: processors / workers]"),
]
ConfigOpt = Annotated[
    Path | None, typer.Option("--config", metavar="FILE", help="Settings file (TOML). See conf/local.toml.")
]
SetOpt = Annotated[
    list[str] | None,
    typer.Option("--set", metavar="SECTION.KEY=VALUE", help="Change one setting. Repeatable."),
]
JsonOpt = Annotated[bool, typer.Option("--json", help="Print one JSON object to stdout, and messages to stderr.")]
StaleOpt = Annotated[
    bool, typer.Option("--stale", help="Let any master answer: maybe an old answer, but also while no master leads.")
]
ClusterOpt = Annotated[
    str | None, typer.Option("--cluster", metavar="ADDR,ADDR", help="Addresses of the masters, each as host:port.")
]
DirOpt = Annotated[Path | None, typer.Option("--dir", metavar="DIR", help="Cluster directory.  [default: .jobrunner]")]
TokenFileOpt = Annotated[
    Path | None, typer.Option("--token-file", metavar="FILE", help="The cluster's token, if you have no --dir.")
]
ReachOpt = Annotated[
    float | None,
    typer.Option(
        "--reach-timeout", metavar="S", help="Give up after S seconds without an answer (exit 3).  [default: 60]"
    ),
]
JobArg = Annotated[
    str,
    typer.Argument(
        metavar="JOB", help="Job id, or its beginning if no other job has it, such as j-06f0.", show_default=False
    ),
]


class SharingOptions(msgspec.Struct, frozen=True):
    """What decides how many slots a job gets."""

    queue: str
    priority: str
    slots_max: int | None
    user: str


class ResourceOptions(msgspec.Struct, frozen=True):
    """What each task of a job needs. None: what the job file says."""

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
    queue: Annotated[
        str, typer.Option("--queue", metavar="NAME", help="The cluster's queue whose share of the slots the job gets.")
    ] = DEFAULT_QUEUE,
    priority: Annotated[
        str,
        typer.Option(
            "--priority",
            metavar="LEVEL",
            help="very-high, high, normal, low or very-low, among your jobs in the queue.",
        ),
    ] = Priority.NORMAL.value,
    slots_max: Annotated[
        int | None,
        typer.Option("--slots-max", metavar="N", help="Slots that the job may have at once.  [default: any number]"),
    ] = None,
    user: Annotated[
        str, typer.Option("--user", metavar="NAME", help="Submit for somebody else, whose share the job gets.")
    ] = "",
) -> SharingOptions:
    return SharingOptions(queue, priority, slots_max, user)


def _resource_options(
    *,
    cpus: Annotated[
        float | None,
        typer.Option("--cpus", metavar="N", help="Processors for each task.  [default: the share of a slot]"),
    ] = None,
    memory: Annotated[
        str | None,
        typer.Option("--memory", metavar="SIZE", help="Memory for each task, as 4GiB.  [default: the share of a slot]"),
    ] = None,
    gpus: Annotated[int | None, typer.Option("--gpus", metavar="N", help="GPUs for each task.  [default: 0]")] = None,
) -> ResourceOptions:
    return ResourceOptions(cpus, memory, gpus)


def takes_cluster(command: Callable[..., None]) -> Callable[..., None]:
    """Add the four options that name a cluster to a command, which gets them as the argument `where`."""
    return _add_options(command, "where", _cluster_options)


def takes_sharing(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options that decide how many slots a job gets. The command gets them as the argument `sharing`."""
    return _add_options(command, "sharing", _sharing_options)


def takes_resource_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options that say what each task needs. The command gets them as the argument `needs`."""
    return _add_options(command, "needs", _resource_options)


def _add_options(command: Callable[..., None], name: str, make: Callable[..., object]) -> Callable[..., None]:
    """Add the options of `make` to a command, which gets what `make` returns as the argument `name`."""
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
