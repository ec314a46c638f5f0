"""The options of a run. Each is declared once, with its type, default, help text and validation.

The groups of options are TypedDicts, so that type checkers understand `**options: Unpack[RunOptions]`. Masters and
workers import this module too, so it must stay cheap to import.
"""

import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache
from os import PathLike
from typing import (
    Annotated,
    Any,
    Literal,
    Protocol,
    Required,
    TypedDict,
    TypeVar,
    cast,
    get_args,
    get_origin,
    get_type_hints,
    runtime_checkable,
)

import msgspec

from jobrunner.data.storage.urls import plain_url
from jobrunner.protocol.values import DEFAULT_QUEUE, Priority
from jobrunner.support import spelling
from jobrunner.support.errors import SpecError
from jobrunner.support.public_calls import UnknownOption
from jobrunner.support.settings.structs import Settings
from jobrunner.support.spec.job_key import KEY_CHARS_MAX
from jobrunner.support.spec.params import Params, encode_param

Urls = str | PathLike[str] | Iterable[str | PathLike[str]]
OutputMode = Literal["error", "overwrite", "overwrite_all", "append", "overwrite_partitions", "merge"]
Group = TypeVar("Group", bound=Mapping[str, object])

# The places where a job can run, each with the options that cannot be combined with it.
EXCLUDED_OPTIONS = {
    "inline": ("cluster", "ray", "masters", "workers", "checkpoint"),
    "ray": ("cluster", "inline"),
    "cluster": ("ray", "inline", "masters", "workers", "slots"),
}
_NAME_MAX = 200  # Maximum length of a user or queue name.
_PARAMS_MAX = 1_000


class OptionType(msgspec.Struct, frozen=True):
    """The values that an option accepts."""

    parse: Callable[[str, Any], Any]  # Takes the option's name and value. Returns it normalized, or raises SpecError.
    flag_type: Any = None  # Determines the command-line syntax. None if the option has no flag.
    metavar: str = ""


class Option(msgspec.Struct, frozen=True):
    """The declaration of one option. `help` is for the command line; `RunOptions` documents it for Python."""

    kind: OptionType
    help: str = ""
    default: Any = None
    shown_default: str = ""  # Describes a default that is not a plain value.
    flag: str = ""  # Command-line flag, if it is not --option-name.

    @property
    def default_text(self) -> str:
        """The default for help texts, or "" if there is nothing to show."""
        return self.shown_default or str(self.default or "")


# --- kinds of values --------------------------------------------------------------------------------------------------


def typed(flag_type: Any, allowed: str, metavar: str = "") -> OptionType:
    """Return the OptionType for a msgspec type. `allowed` describes the valid values in error messages."""

    def parse(name: str, value: object) -> object:
        try:
            plain = str(value) if isinstance(value, str) else value  # Unwrap a StrEnum.
            return msgspec.convert(plain, flag_type)
        except msgspec.ValidationError:
            raise _invalid(name, value, allowed) from None

    return OptionType(parse, flag_type, metavar)


def integer(low: int, high: int | None = None) -> OptionType:
    if high is None:
        allowed = f"an integer of at least {low}"
    else:
        allowed = f"an integer from {low} to {high}"
    return typed(Annotated[int, msgspec.Meta(ge=low, le=high)], allowed, "N")


def choice(*names: str, metavar: str = "") -> OptionType:
    *others, last = map(repr, names)
    return typed(Literal[names], f"{', '.join(others)} or {last}", metavar or "|".join(names))


def parse_urls(name: str, value: object) -> tuple[str, ...]:
    """Normalize a path or URL, or an iterable of them. Raises SpecError."""
    values = (value,) if isinstance(value, str | PathLike) else value
    if isinstance(values, bytes) or not isinstance(values, Iterable):
        raise _invalid(name, value, "a path, a URL or a list of them")
    urls = tuple(_parse_url(name, url) for url in values)
    check_utf8(name, urls)
    return urls


def check_utf8(name: str, strings: Iterable[str]) -> None:
    """Reject strings that cannot be encoded as UTF-8, such as file names in a legacy encoding."""
    invalid = [text for text in strings if text.encode("utf-8", "replace") != text.encode("utf-8", "surrogatepass")]
    if invalid:
        more = ""
        if len(invalid) > 1:
            more = f" (and {len(invalid) - 1} more)"
        raise SpecError(f"{name}: {invalid[0]!r}{more} is not valid UTF-8")


@runtime_checkable
class ClusterClient(Protocol):
    """The interface of `Client`, which this layer cannot import."""

    addresses: tuple[str, ...]

    def slots(self) -> int: ...


@runtime_checkable
class ClusterWithClient(Protocol):
    """The interface of `LocalCluster`."""

    @property
    def client(self) -> ClusterClient: ...


def _parse_cluster(name: str, value: object) -> str | ClusterClient:
    if isinstance(value, ClusterWithClient):
        value = value.client
    return value if isinstance(value, ClusterClient) else _parse_path(name, value)


def _parse_path(name: str, value: object) -> str:
    if isinstance(value, PathLike):
        path = os.fspath(value)
    else:
        path = value
    if not isinstance(path, str) or "\0" in path:
        raise _invalid(name, value, "a path or URL")
    return path


def _parse_url(name: str, value: object) -> str:
    return plain_url(_parse_path(name, value), name)


def _parse_items(name: str, value: object) -> object:
    from jobrunner.data.formats.values.items import check_items

    return check_items(value)


def _parse_params(name: str, value: object) -> Params:
    if not isinstance(value, Mapping):
        raise _invalid(name, value, "a dict of names and values")
    params = {str(key): encode_param(str(key), argument) for key, argument in value.items() if argument is not None}
    if len(params) > _PARAMS_MAX:
        raise SpecError(f"a job can have at most {_PARAMS_MAX} parameters, not {len(params)}")
    for key in params:
        if not re.fullmatch(r"[\w-]+", key):
            raise SpecError(f"the parameter name {key!r} may contain only letters, digits, _ and -")
    check_utf8(name, map(str, params.values()))
    return params


def _parse_name(name: str, value: object) -> str:
    if not isinstance(value, str) or len(value) > _NAME_MAX or not value.isprintable():
        raise _invalid(name, value, f"up to {_NAME_MAX} printable characters")
    return value


def _parse_key(name: str, value: object) -> str:
    # An empty key is most likely an unset variable, which would make every later run count as a repeat.
    if not isinstance(value, str) or not 0 < len(value) <= KEY_CHARS_MAX or "\0" in value:
        raise _invalid(name, value, f"text of 1 to {KEY_CHARS_MAX} characters")
    check_utf8(name, [value])
    return str(value)


def _parse_settings(name: str, value: object) -> object:
    if not isinstance(value, Settings | Mapping):
        raise _invalid(name, value, 'a dict {"section.key": value}')
    return value


def _parse_ray(name: str, value: object) -> object:
    if not isinstance(value, bool) and not (isinstance(value, str) and re.fullmatch(r"[^/\s]+:\d{1,5}", value)):
        raise _invalid(name, value, "True, or the host:port of a Ray head, such as head:6379")
    return value


def _invalid(name: str, value: object, allowed: str) -> SpecError:
    return SpecError(f"{spelling.option(name)} must be {allowed}, not {value!r:.200}")


_FLAG = typed(bool, "True or False")
_URL = OptionType(_parse_url, str, "URL")
_URLS = OptionType(parse_urls, tuple[str, ...], "URL")
_PARAMS = OptionType(_parse_params, dict[str, str], "K=V")
_NAME = OptionType(_parse_name, str, "NAME")
_KEY = OptionType(_parse_key, str, "KEY")
_UNCHECKED = Option(OptionType(lambda name, value: value))  # Left to `Job` or `Dataset` to validate and default.


# --- declarations -----------------------------------------------------------------------------------------------------


class LoadOptions(TypedDict, total=False):
    """The options of a write that adds only new rows to a table, as an incremental load does."""

    per_run: Annotated[
        bool, Option(_FLAG, "Allow steps, such as a grouping, that see only the new rows of each run.", False)
    ]


class DataOptions(LoadOptions, total=False):
    """What a job reads and writes."""

    input: Annotated[Urls, Option(_URLS, "Files, directories, globs or URLs, unless the job has its own.", ())]
    incremental: Annotated[
        bool,
        Option(_FLAG, "Read only the files or table rows that no earlier job has loaded into the output table.", False),
    ]
    on_changed: Annotated[
        Literal["fail", "skip", "load"] | None,
        Option(
            choice("fail", "skip", "load"),
            "Whether input that has changed since it was loaded fails the job, is skipped, or is loaded as new files.",
            shown_default="fail",
        ),
    ]
    items: Annotated[Iterable[Any] | None, Option(OptionType(_parse_items))]
    output: Required[Annotated[str | PathLike[str], Option(_URL, "Output directory or table.")]]
    mode: Annotated[
        OutputMode,
        Option(
            choice(*get_args(OutputMode), metavar="MODE"),
            "What to do if the output exists: error or overwrite. Files also take overwrite_all, which may drop "
            "partitions. Tables also take append, overwrite_partitions and merge.",
            "error",
        ),
    ]


class SchedulingOptions(TypedDict, total=False):
    """How jobs use a cluster."""

    checkpoint: Annotated[
        str | PathLike[str] | None,
        Option(_URL, "Also keep finished work on this shared storage, so that it outlives workers and the cluster."),
    ]
    queue: Annotated[str, Option(_NAME, "Queue whose share of the slots the job uses.", DEFAULT_QUEUE)]
    priority: Annotated[
        str,
        Option(
            choice(*map(str, Priority), metavar="LEVEL"),
            "Priority among your jobs in the queue: very-high, high, normal, low or very-low.",
            Priority.NORMAL.value,
        ),
    ]
    slots_max: Annotated[int | None, Option(integer(1, 10**9), "Maximum slots used at once.", shown_default="no limit")]
    user: Annotated[str, Option(_NAME, "Submit on behalf of another user, using their share of the slots.", "")]


class JobOptions(SchedulingOptions, total=False):
    """How one job runs, on any cluster."""

    mappers: Annotated[
        int | None,
        Option(
            integer(1, 1_000_000),
            "Approximate number of map tasks.",
            shown_default="by input size; all slots for items, Files() and async maps; 10 per slot for setup_slot()",
        ),
    ]
    reducers: Annotated[
        int | None, Option(integer(0), "Number of output files.", shown_default="one per slot, or more for large input")
    ]
    params: Annotated[
        Mapping[str, object] | None,
        Option(_PARAMS, "Job parameters, which functions read as strings with param(NAME).", flag="--param"),
    ]
    limit: Annotated[
        int | None,
        Option(integer(1, 2**63 - 1), "A trial: read only the first N records of each source.", shown_default="all"),
    ]
    max_error_rate: Annotated[
        float | None,
        Option(
            typed(Annotated[float, msgspec.Meta(ge=0, le=1)], "a share from 0 to 1, such as 0.01 for 1%", "SHARE"),
            "Fail if a larger share of a function's records fail after their retries, such as 0.01. It replaces "
            "input.bad_records_max.",
        ),
    ]
    job_id: Annotated[
        str | None,
        Option(
            _KEY,
            "Any text that makes the job safe to repeat: if a job with this text has committed to this output, the "
            "run succeeds and changes nothing.",
        ),
    ]
    resume: Annotated[
        bool,
        Option(
            _FLAG,
            "Reuse the finished tasks of the last failed, killed or interrupted run with this output, where their "
            "code, parameters and input are unchanged.",
            False,
        ),
    ]
    ignore_code_changes: Annotated[
        bool,
        Option(
            _FLAG,
            "When resuming, also reuse tasks whose map or reduce function has changed. Use it only if their earlier "
            "output is still right.",
            False,
        ),
    ]
    name: Annotated[str, Option(typed(str, "text", "NAME"), "Name to show for the job, unless it has its own.", "")]


class LaunchOptions(TypedDict, total=False):
    """Where a job runs: on an existing cluster, or on a temporary one of the given size."""

    cluster: Annotated[
        str | PathLike[str] | ClusterClient | ClusterWithClient | None, Option(OptionType(_parse_cluster))
    ]
    ray: Annotated[
        bool | str,
        Option(
            OptionType(_parse_ray, bool),
            "Run on Ray: the program's, the local one, or else a new one. The job reserves what its tasks need.",
            False,
        ),
    ]
    inline: Annotated[
        bool,
        Option(_FLAG, "Run all tasks in this process, one at a time, so that breakpoint() and profilers work.", False),
    ]
    masters: Annotated[
        int | None, Option(integer(1, 7), "Masters to start for this job.", shown_default="cluster.masters, which is 3")
    ]
    workers: Annotated[int, Option(integer(1, 64), "Workers to start for this job. On Ray, an optional limit.", 1)]
    slots: Annotated[
        int | None,
        Option(
            integer(1, 1024), "Concurrent tasks per worker. On Ray, an optional limit.", shown_default="CPUs / workers"
        ),
    ]
    settings: Annotated[Settings | Mapping[str, object] | None, Option(OptionType(_parse_settings))]
    progress: Annotated[bool, Option(OptionType(_FLAG.parse), default=True)]


class SubmitOptions(DataOptions, JobOptions):
    """The options for submitting a job to a running cluster."""


class RunOptions(SubmitOptions, LaunchOptions):
    """The `**options` of `Job.run`, `Client.submit` and the methods that run a dataset.

    `configure` sets defaults for "Where" and "Tasks". By default, a job runs on a temporary cluster on this machine.

    Where:
        - `cluster`: A running cluster, as its directory, "host:port,...", a `Client` or a `LocalCluster`.
        - `ray`: True runs on the program's Ray, the local one, or else a new one. "head:6379" names another.
        - `inline`: Run all tasks in this process, one at a time, so that `breakpoint()` and profilers work.
        - `masters`, `workers`, `slots`: The size of the temporary cluster. By default it has three masters, and one
          worker with a slot for each CPU. A slot runs one task at a time. On Ray, `workers` and `slots` are limits.
        - `queue`, `user`: The queue and the user whose share of a running cluster the job uses.
        - `priority`: "very-high", "high", "normal", "low" or "very-low", among your own jobs in the queue.
        - `slots_max`: The most slots that the job uses at once. By default there is no limit.
        - `checkpoint`: Shared storage that keeps finished work, so that it outlives workers and the cluster.
        - `settings`: A dict such as {"input.split_bytes": 1_000_000}. conf/local.toml lists all keys.
        - `progress`: False hides the progress that a notebook shows, as does a terminal after two seconds.

    Tasks:
        A `Job` takes these in its constructor, which describes them in full.

        - `requirements`: A lock file, a requirements file, or a list of requirements, which workers install.
        - `check_versions`: False only warns if a worker has another version of an imported package.
        - `files`, `archives`: Paths to ship with the job. Tasks open them by name, and archives are unpacked.
        - `env`: Environment variables for the tasks, as names or a dict. Their values are treated as secrets.
        - `depends_on`: Files or URLs whose change makes `resume` repeat all tasks.
        - `cpus`, `gpus`, `memory`: What each task reserves, such as 2, 0.5 and "4GiB". The default is one slot.
        - `reuse_processes`: Let a task see the state that earlier tasks have left in its process.

    For one job:
        - `name`: The name that `jobrunner jobs` and the web UI show.
        - `params`: A dict of values, which functions read with `param`.
        - `mappers`: The approximate number of map tasks. By default it follows the size of the input.
        - `reducers`: The number of output files. By default there is one for each slot, or more for large input.
        - `limit`: Read only this many records of each source, as a trial.
        - `max_error_rate`: The share of records, from 0 to 1, that `on_error` may skip or keep. Without this option,
          the limit is a count: 1,000 records.
        - `job_id`: Any text that makes the run safe to repeat. If a job with this id has already committed to the
          output, the run succeeds and changes nothing.
        - `resume`: Reuse the finished tasks of the last failed or interrupted run with this output, as far as their
          code, parameters and input are unchanged.
        - `ignore_code_changes`: With `resume`, also reuse the tasks whose function has changed.

    Input and output:
        - `input`: For a `Job`, a file, directory, glob or URL, or a list of them.
        - `items`: For a `Job`, picklable records instead of `input`.
        - `incremental`, `on_changed`: For a `Job`, as in `Input`.
        - `per_run`: After an incremental source or `skip_existing`, allow steps that see only each run's rows.
        - `output`: For a `Job`, the directory or table to write. For `collect`, `count` and the like, a new directory
          that keeps the result. Workers on other hosts need it, unless the setting `output.temporary_url` is set.
        - `mode`: What to do if the output exists. "error" refuses it, and "overwrite" replaces it. For files, only
          "overwrite_all" may drop partitions. Tables also take the modes of `Dataset.write_delta`.
        - `checks`: For a dataset's write, a dict of named datasets. The job commits only if all of them are empty.
        - `min_rows`: For a dataset's write, the job commits only if it has at least this many rows.
    """


class TaskOptions(TypedDict, total=False):
    """What the tasks of a dataset need. These are arguments of `Job`, which validates them."""

    files: Annotated[Sequence[str | PathLike[str]], _UNCHECKED]
    archives: Annotated[Sequence[str | PathLike[str]], _UNCHECKED]
    requirements: Annotated[str | PathLike[str] | Sequence[str], _UNCHECKED]
    check_versions: Annotated[bool, _UNCHECKED]
    depends_on: Annotated[Sequence[str | PathLike[str]], _UNCHECKED]
    env: Annotated[Sequence[str] | Mapping[str, str | None], _UNCHECKED]
    cpus: Annotated[float | None, _UNCHECKED]
    memory: Annotated[int | str | None, _UNCHECKED]
    gpus: Annotated[float | None, _UNCHECKED]
    reuse_processes: Annotated[bool, _UNCHECKED]


class CheckOptions(TypedDict, total=False):
    """The conditions under which a dataset's write may commit. `Dataset` validates them."""

    checks: Annotated[Mapping[str, Any] | None, _UNCHECKED]
    min_rows: Annotated[int | None, _UNCHECKED]


class WriteOptions(CheckOptions, LoadOptions, JobOptions, LaunchOptions, TaskOptions):
    """The options for writing a dataset, which has its own input."""


class CollectOptions(JobOptions, LaunchOptions, TaskOptions, total=False):
    """The options for bringing a dataset's records into this process."""

    output: Annotated[str | PathLike[str] | None, Option(_URL)]


class DefaultOptions(SchedulingOptions, LaunchOptions, TaskOptions):
    """The options of `configure`."""


# --- looking up and validating options --------------------------------------------------------------------------------


@cache
def declared(group: Any) -> dict[str, Option]:
    """Return the options of a group by name, in declaration order."""
    options = {}
    for name, hint in get_type_hints(group, include_extras=True).items():
        annotated = hint
        if get_origin(hint) is Required:
            (annotated,) = get_args(hint)
        options[name] = get_args(annotated)[1]
    return options


def flag_of(name: str, option: Option) -> str:
    """Return an option's command-line flag, such as --slots-max."""
    return option.flag or "--" + name.replace("_", "-")


def check_names(group: Any, given: Mapping[str, object]) -> None:
    """Raise TypeError for an unknown option, as for a keyword argument, and SpecError if `output` is missing."""
    for name in given:
        if name not in declared(group) and name in declared(TaskOptions):
            raise UnknownOption(name, (), f"; it is an argument of the job, as in Job({name}=...)")
        if name not in declared(group) and name in declared(RunOptions) | declared(WriteOptions):
            raise UnknownOption(name, (), "; it does not apply to this call")
        if name not in declared(group):
            raise UnknownOption(name, list(declared(group)), "")
    if "output" in group.__required_keys__ and "output" not in given:
        raise SpecError("a job needs output=, the directory or table to write")


def select_options(group: type[Group], given: Mapping[str, object]) -> Group:
    return cast(Group, {name: value for name, value in given.items() if name in declared(group)})


def resolve_options(group: type[Group], given: Mapping[str, object]) -> Group:
    """Return all options of `group`, validating and normalizing the given values and filling in the defaults.

    Raises SpecError for an invalid value, and the errors of `check_names`.
    """
    check_names(group, given)
    resolved = {}
    for name, option in declared(group).items():
        value = given.get(name, option.default)
        is_default = value is option.default and name not in cast(Any, group).__required_keys__
        if not is_default:
            value = option.kind.parse(name, value)
        resolved[name] = value
    return cast(Group, resolved)


def check_combination(given: Mapping[str, object]) -> None:
    """Raise SpecError if the options contradict each other about where a job runs."""
    for place, excluded in EXCLUDED_OPTIONS.items():
        for other in excluded:
            if given.get(place) and given.get(other):
                raise SpecError(f"{spelling.option(place)} cannot be combined with {spelling.option(other)}")
