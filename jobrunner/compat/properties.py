"""Hadoop's job properties: their old names, their values, and the policy for those that jobrunner does not support.

Every property reaches the programs' environment. What else happens depends on the property:

    the job's translation reads it       it takes effect
    unsupported, may change the result   the job is refused
    any other Hadoop property            a warning names it
    defined by the user                  nothing else happens
"""

import logging
import re
from collections.abc import Iterable

from jobrunner.support.errors import SpecError

logger = logging.getLogger(__name__)

_OLD_NAMES = {
    "fs.defaultFS": "fs.default.name",
    "mapreduce.fieldsel.data.field.separator": "mapred.data.field.separator",
    "mapreduce.fieldsel.map.output.key.value.fields.spec": "map.output.key.value.fields.spec",
    "mapreduce.fieldsel.reduce.output.key.value.fields.spec": "reduce.output.key.value.fields.spec",
    "mapreduce.input.fileinputformat.input.dir.recursive": "mapred.input.dir.recursive",
    "mapreduce.input.fileinputformat.split.maxsize": "mapred.max.split.size",
    "mapreduce.input.fileinputformat.split.minsize": "mapred.min.split.size",
    "mapreduce.input.keyvaluelinerecordreader.key.value.separator": "key.value.separator.in.input.line",
    "mapreduce.input.lineinputformat.linespermap": "mapred.line.input.format.linespermap",
    "mapreduce.job.id": "mapred.job.id",
    "mapreduce.job.local.dir": "job.local.dir",
    "mapreduce.job.maps": "mapred.map.tasks",
    "mapreduce.job.name": "mapred.job.name",
    "mapreduce.job.output.key.class": "mapred.output.key.class",
    "mapreduce.job.output.key.comparator.class": "mapred.output.key.comparator.class",
    "mapreduce.job.output.value.class": "mapred.output.value.class",
    "mapreduce.job.reduces": "mapred.reduce.tasks",
    "mapreduce.map.input.file": "map.input.file",
    "mapreduce.map.input.length": "map.input.length",
    "mapreduce.map.input.start": "map.input.start",
    "mapreduce.map.maxattempts": "mapred.map.max.attempts",
    "mapreduce.map.output.key.class": "mapred.mapoutput.key.class",
    "mapreduce.map.output.key.field.separator": "map.output.key.field.separator",
    "mapreduce.map.output.value.class": "mapred.mapoutput.value.class",
    "mapreduce.map.speculative": "mapred.map.tasks.speculative.execution",
    "mapreduce.output.fileoutputformat.compress": "mapred.output.compress",
    "mapreduce.output.fileoutputformat.compress.codec": "mapred.output.compression.codec",
    "mapreduce.output.fileoutputformat.compress.type": "mapred.output.compression.type",
    "mapreduce.output.fileoutputformat.outputdir": "mapred.output.dir",
    "mapreduce.output.textoutputformat.separator": "mapred.textoutputformat.separator",
    "mapreduce.partition.keycomparator.options": "mapred.text.key.comparator.options",
    "mapreduce.partition.keypartitioner.options": "mapred.text.key.partitioner.options",
    "mapreduce.reduce.maxattempts": "mapred.reduce.max.attempts",
    "mapreduce.reduce.speculative": "mapred.reduce.tasks.speculative.execution",
    "mapreduce.task.attempt.id": "mapred.task.id",
    "mapreduce.task.id": "mapred.tip.id",
    "mapreduce.task.ismap": "mapred.task.is.map",
    "mapreduce.task.output.dir": "mapred.work.output.dir",
    "mapreduce.task.partition": "mapred.task.partition",
    "mapreduce.task.timeout": "mapred.task.timeout",
}
_NEW_NAMES = {old: new for new, old in _OLD_NAMES.items()}

# Properties that are safe to leave unread: they are supported but irrelevant to some jobs, or never affect the result.
_HARMLESS = re.compile(
    r"mapreduce\.(partition\.key\w+\.options|fieldsel\..*|input\.(fileinputformat\.(split|list-status|input\.dir)\..*"
    r"|lineinputformat\..*|keyvaluelinerecordreader\..*)|output\.(fileoutputformat\.compress.*|textoutputformat\..*))"
    r"|stream\.(num\.\w+\.output\.key\.fields|\w+\.(in|out)put\.field\.separator|map\.input\.ignoreKey|tmpdir"
    r"|non\.zero\.exit\.is\.failure|jobconf\.truncate\.limit|joindelay\.milli)|io\.compression\..*"
)
_AFFECTS_RESULT = re.compile(
    r"stream\..*|textinputformat\..*|aggregate\..*|fs\.defaultFS|tmp(files|archives)|io\.skip\..*"
    r"|mapred(uce)?\.((input|output|partition|cache|job\.cache|linerecordreader)\..*|.*\.(class|env|env\..*)"
    r"|.*\bskip\b.*|.*failures\.(max)?percent|.*\.new-api)"
)
_HADOOP_PROPERTY = re.compile(r"(mapred|mapreduce|stream|dfs|fs|io|ipc|yarn|hadoop|map\.output|num\.key)\..*")
_REFERENCE = re.compile(r"\$\{([^}$ ]+)\}")
_NESTING_MAX = 20  # The maximum depth of ${...} references, as in Hadoop.

# Hadoop takes these from the task's environment and JVM.
_RUNTIME_VALUE = re.compile(r"(env|user|java|os)\..*")


def environment_of(properties: dict[str, str]) -> dict[str, str]:
    """Return properties as environment variables, under both their current and their old names."""
    old = {_OLD_NAMES[name]: value for name, value in properties.items() if name in _OLD_NAMES}
    return {re.sub("[^0-9A-Za-z]", "_", name): value for name, value in (old | properties).items()}


class Properties:
    """The properties of one step. It records which ones were read. The getters raise SpecError for invalid values."""

    def __init__(self, pairs: Iterable[tuple[str, str]]) -> None:
        raw_values = {_NEW_NAMES.get(name, name): value for name, value in pairs}

        def expand(name: str, outer: tuple[str, ...] = ()) -> str:
            def replace(match: re.Match[str]) -> str:
                inner = _NEW_NAMES.get(match[1], match[1])
                is_known = inner in raw_values and inner not in (name, *outer) and len(outer) < _NESTING_MAX
                if is_known:
                    return expand(inner, (name, *outer))
                return match[0]

            return _REFERENCE.sub(replace, raw_values[name])

        # Hadoop drops a property with an empty value when it sends the job to its tasks.
        self.values = {name: expand(name) for name, value in raw_values.items() if value}
        self._read_names = {"stream.stderr.reporter.prefix"}

    def text(self, name: str, default: str = "") -> str:
        self._read_names.add(name)
        return self.values.get(name, default)

    def separator(self, name: str) -> bytes:
        value = self.text(name, "\t")
        if "\n" in value or "\r" in value:
            raise SpecError(f"{name} must be a separator without a line break, not {value!r}")
        return value.encode("utf-8", "surrogateescape")

    def integer(self, name: str, default: int, *, least: int = 1) -> int:
        value = self.text(name).strip()
        if not value:
            return default
        if not re.fullmatch(r"[+-]?[0-9]{1,19}", value) or int(value) < least:
            raise SpecError(f"{name} must be an integer of at least {least}, not {value!r}")
        return int(value)

    def flag(self, name: str, default: bool) -> bool:
        value = self.text(name, str(default)).strip().lower()
        if value not in ("true", "false"):
            raise SpecError(f"{name} must be true or false, not {value!r}")
        return value == "true"

    def require(self, name: str, *allowed: str) -> None:
        """Accept a property only if it has a value that jobrunner implements."""
        value = self.text(name, allowed[0]).strip()
        if value not in allowed:
            raise SpecError(f"{name} must be {' or '.join(allowed)}, not {value!r}")

    def check_references(self) -> None:
        """Raise SpecError if a user-defined property refers to a value that only Hadoop has."""
        for name, value in self.values.items():
            if _HADOOP_PROPERTY.fullmatch(name):
                continue
            for inner in _REFERENCE.findall(value):
                if _RUNTIME_VALUE.fullmatch(inner) or _HADOOP_PROPERTY.fullmatch(inner):
                    raise SpecError(
                        f"{name} refers to ${{{inner}}}, but may only refer to properties that the job sets"
                    )

    def check_unread(self) -> list[str]:
        """Return the unread Hadoop properties. Raises SpecError if ignoring any of them could change the result."""
        unread = [name for name in self.values if name not in self._read_names]
        refused = [name for name in unread if _AFFECTS_RESULT.fullmatch(name) and not _HARMLESS.fullmatch(name)]
        if refused:
            raise SpecError(f"remove {', '.join(refused)}: it is not supported, and could change the result")
        return [name for name in unread if _HADOOP_PROPERTY.fullmatch(name)]


def warn_ignored(names: Iterable[str]) -> None:
    if names := list(dict.fromkeys(names)):
        logger.warning("ignored, without effect on the result: %s", ", ".join(names))
