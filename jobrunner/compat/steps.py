"""Translation of Hadoop jobs, each described by a `HadoopStep`, into the steps of one jobrunner job."""

import contextlib
import os
import re
import shutil
import tempfile
from collections.abc import Sequence
from typing import Any

import msgspec

from jobrunner.client.job import Job, job_from_graph
from jobrunner.compat.input_formats import SequenceLines, TextLines
from jobrunner.compat.key_fields import KeyPart, KeyPartitioner, parse_key_parts
from jobrunner.compat.lines import INTERNAL_FIELDS, FieldSplit
from jobrunner.compat.properties import Properties
from jobrunner.compat.tasks import CombinerFilter, OutputSink, Pipeline, ShuffleSink, next_step
from jobrunner.compat.workspace import Filter, TaskSetup
from jobrunner.connectors.sequence_file import CODECS, SequenceFile
from jobrunner.data.formats.inputs import FileInputFormat
from jobrunner.data.storage.filesystem import open_input, storage_errors
from jobrunner.engine.graph.builder import GraphBuilder
from jobrunner.support.errors import SpecError

_NEVER_MS = 1 << 40
_TIMEOUT_MS_MIN = 100
_HADOOP_CLASS = re.compile(r"(?:org\.apache\.hadoop\.(?:[a-z]+\.)+)?([A-Z][\w$]*)")

# LZ4 is supported only as input.
_OUTPUT_CODECS = {name: kind for name, kind in CODECS.items() if name != "Lz4Codec"}

_COMPRESS = "mapreduce.output.fileoutputformat.compress"
INPUT_FORMATS = (
    "TextInputFormat", "KeyValueTextInputFormat", "NLineInputFormat", "CombineTextInputFormat",
    "SequenceFileAsTextInputFormat", "SequenceFileInputFormat",
)  # fmt: skip
OUTPUT_FORMATS = ("TextOutputFormat", "SequenceFileOutputFormat")
PARTITIONERS = ("HashPartitioner", "KeyFieldBasedPartitioner")


def class_name(name: str) -> str:
    """Return the name of one of Hadoop's own classes without its package, or "" for any other text."""
    match = _HADOOP_CLASS.fullmatch(name.strip())
    if match is None:
        return ""
    return match[1]


def choose_class(option: str, name: str | None, allowed: Sequence[str]) -> str:
    """Return the allowed class that `name` denotes, by default the first. Raises SpecError."""
    if not name:
        return allowed[0]
    if class_name(name) not in allowed:
        raise SpecError(f"{option} must be one of {', '.join(allowed)}, not {name!r}; jobrunner runs no Java classes")
    return class_name(name)


def input_format(kind: str, properties: Properties, *, separator: bytes | None, **options: Any) -> FileInputFormat:
    """Return one of INPUT_FORMATS, which all read subdirectories. `separator` joins key and value (None: no key)."""
    # Read only to avoid an "ignored" warning.
    properties.text("mapreduce.input.fileinputformat.input.dir.recursive")
    bytes_min = max(1, properties.integer("mapreduce.input.fileinputformat.split.minsize", 1, least=0))
    if kind.startswith("Sequence"):
        return SequenceLines(separator=separator, as_text="AsText" in kind, split_bytes_min=bytes_min)
    if kind == "KeyValueTextInputFormat":
        key_separator = properties.separator("mapreduce.input.keyvaluelinerecordreader.key.value.separator")
        first = key_separator.decode("utf-8", "surrogateescape")[0]
        # Hadoop casts its first character to a byte.
        options["key_separator"] = bytes([ord(first) & 0xFF])
    elif kind == "NLineInputFormat":
        options["lines_per_task"] = properties.integer("mapreduce.input.lineinputformat.linespermap", 1)
    elif kind == "TextInputFormat":
        options["delimiter"] = os.fsencode(properties.text("textinputformat.record.delimiter"))
    return TextLines(
        separator=separator, combines_files=kind.startswith("Combine"), split_bytes_min=bytes_min, **options
    )


def mapper_separator(kind: str, properties: Properties) -> bytes | None:
    """Return what separates key and value in a mapper's input, or None if it reads only values."""
    if properties.flag("stream.map.input.ignoreKey", kind == "TextInputFormat"):
        return None
    return properties.separator("stream.map.input.field.separator")


class SequenceParts(SequenceFile, frozen=True):
    """SequenceFiles with Hadoop's part names."""

    extension = ""


class StepPhase(msgspec.Struct, frozen=True):
    """A mapper or reducer. `is_text` is false for an emulated Java class, which puts a CR between key and value."""

    filters: tuple[Filter, ...] = ()  # Programs or functions through which the lines pass, as in a Unix pipeline.
    is_text: bool = True


class HadoopStep(msgspec.Struct, frozen=True, kw_only=True):
    """One Hadoop job.

    reducer:     None if the step only maps.
    reducers:    The number of reduce tasks, or 0 for the jobrunner job's default.
    keeps_lines: If true, lines are not rebuilt from their key and value, which would add any missing separator.
    """

    properties: Properties
    variables: dict[str, str]  # Further environment variables for the tasks.
    mapper: StepPhase
    combiner: tuple[Filter, ...] = ()
    reducer: StepPhase | None = None
    reducers: int = 0
    partitioner: str = PARTITIONERS[0]
    output_format: str = OUTPUT_FORMATS[0]  # Used only in the last step.
    keeps_lines: bool = False
    file_scheme: str = "file:"  # The prefix of local paths in the tasks' environment.

    def pipelines(
        self, files: tuple[str, ...], reduce_stage: str, *, is_last: bool
    ) -> tuple[Pipeline, Pipeline | None]:
        """Return the map function and the reduce function. Raises SpecError."""
        setup = TaskSetup(
            files=files,
            properties=self.properties.values,
            variables=self.variables,
            reduce_stage=reduce_stage,
            file_scheme=self.file_scheme,
        )

        filters = self.mapper.filters
        fields = self._fields("map", self.mapper)
        if self.combiner or self.reducer:
            partitioner = self._key_partitioner()
        else:
            partitioner = KeyPartitioner()

        if self.combiner:
            filters += (
                CombinerFilter(ShuffleSink(fields, self._reducer_separator(StepPhase()), partitioner), self.combiner),
            )
            fields = self._combined_fields(fields)

        if self.reducer is None:
            return Pipeline(setup, filters, self._sink(fields, is_last=is_last)), None
        mapper = Pipeline(setup, filters, ShuffleSink(fields, self._reducer_separator(self.reducer), partitioner))
        sink = self._sink(self._fields("reduce", self.reducer), is_last=is_last)
        return mapper, Pipeline(setup, self.reducer.filters, sink, is_reduce=True)

    def _fields(self, side: str, phase: StepPhase) -> FieldSplit:
        """Return the rule that divides the lines that the mapper or the reducer prints."""
        if not phase.is_text:
            return INTERNAL_FIELDS
        count = self.properties.integer(f"stream.num.{side}.output.key.fields", 1)
        return FieldSplit(self.properties.separator(f"stream.{side}.output.field.separator"), count)

    def _combined_fields(self, map_rule: FieldSplit) -> FieldSplit:
        """Return the rule for the combiner's lines. Hadoop uses the reducer's rule, which can cut off key fields."""
        if self.keeps_lines:
            return map_rule
        reduce_rule = self._fields("reduce", StepPhase())
        if map_rule.separator == reduce_rule.separator and map_rule.count > reduce_rule.count:
            return map_rule
        return reduce_rule

    def _reducer_separator(self, reducer: StepPhase) -> bytes | None:
        if not reducer.is_text:
            return INTERNAL_FIELDS.separator
        if self.keeps_lines:
            return None
        return self.properties.separator("stream.reduce.input.field.separator")

    def _sink(self, fields: FieldSplit, *, is_last: bool) -> Any:
        if not is_last:
            return next_step
        if self.output_format == "SequenceFileOutputFormat":
            return OutputSink(fields)
        if self.keeps_lines:
            return OutputSink()
        return OutputSink(fields, self.properties.separator("mapreduce.output.textoutputformat.separator"))

    def _key_partitioner(self) -> KeyPartitioner:
        properties = self.properties

        def parts(name: str) -> tuple[KeyPart, ...]:
            return parse_key_parts(name, properties.text(name))

        name = "mapreduce.job.output.key.comparator.class"
        compared = tuple[KeyPart, ...]()
        hashed = None
        comparator = choose_class(name, properties.text(name), ("Text$Comparator", "KeyFieldBasedComparator"))
        if comparator == "KeyFieldBasedComparator":
            compared = parts("mapreduce.partition.keycomparator.options")
        if self.partitioner == "KeyFieldBasedPartitioner":
            count = properties.integer("num.key.fields.for.partition", -1, least=0)
            if count < 0:
                hashed = parts("mapreduce.partition.keypartitioner.options")
            elif count == 0:
                hashed = ()
            else:
                hashed = (KeyPart(last_field=count),)
        if not (compared or hashed):
            return KeyPartitioner(hashed=hashed)
        return KeyPartitioner(properties.separator("mapreduce.map.output.key.field.separator"), compared, hashed)


class SideFiles(contextlib.ExitStack):
    """The files that ship with a job. Copies of remote files exist until the context ends."""

    def __init__(self) -> None:
        super().__init__()
        self.files: dict[str, str] = {}  # Absolute paths by name.
        self.archives: dict[str, str] = {}

    def add(self, option: str, url: str, name: str = "", *, is_archive: bool = False) -> None:
        """Add a local file or directory, or a file at a URL. Raises SpecError."""
        path = re.sub("^file:(//)?", "", url)
        name = name or os.path.basename(os.path.normpath(path))
        if "://" in path:
            path = os.path.join(self.enter_context(tempfile.TemporaryDirectory()), os.path.basename(url))
            with storage_errors(f"{option}: {url} cannot be read"), open_input(url) as source, open(path, "wb") as copy:
                shutil.copyfileobj(source, copy)
        if not os.path.exists(path):
            raise SpecError(f"{option} names the file {url!r}, which does not exist")
        path = os.path.abspath(path)
        paths_by_name = self.files
        # A directory ships as it is.
        if is_archive and os.path.isfile(path):
            paths_by_name = self.archives
        if not os.path.samefile(paths_by_name.setdefault(name, path), path):
            raise SpecError(f"{option} ships two files named {name!r}; rename one of them with PATH#NAME")

    @property
    def top_names(self) -> tuple[str, ...]:
        """The entries of a task's working directory."""
        return tuple(dict.fromkeys(name.partition("/")[0] for name in (*self.files, *self.archives)))


def build_job(
    steps: Sequence[HadoopStep],
    urls: Sequence[str],
    format: FileInputFormat,
    files: SideFiles,
    *,
    name: str,
    reuse_processes: bool = False,
) -> tuple[Job, list[str]]:
    """Return the job that runs the steps in order, and the properties that it ignores. Raises SpecError."""
    builder = GraphBuilder()
    last = ""
    for number, step in enumerate(steps, 1):
        prefix = f"{number}-" if len(steps) > 1 else ""
        reduce_stage = f"{prefix}reduce" if step.reducer else ""
        mapper, reducer = step.pipelines(files.top_names, reduce_stage, is_last=number == len(steps))
        label = "the mapper and the combiner" if step.combiner else "the mapper"

        if last:
            last = builder.map(f"{prefix}map", mapper, last, label=label)
        else:
            last = builder.read(f"{prefix}map", urls, mapper, format=format, label=label)
        if reducer is not None:
            partition = mapper.sink.partitioner
            label = "the reducer"
            last = builder.reduce(reduce_stage, reducer, last, tasks=step.reducers, partition=partition, label=label)

    settings = _settings([step.properties for step in steps])

    # Readers detect the codec, so the compression properties can be ignored.
    if steps[-1].output_format == "SequenceFileOutputFormat":
        builder.write(last, format=SequenceParts(key_class="Text", value_class="Text"))
    else:
        builder.write(last, format="hadoop")
        settings |= _compression_settings(steps[-1].properties)

    ignored = list[str]()
    for step in steps:
        _require_text(step.properties)
        ignored += step.properties.check_unread()

    job = job_from_graph(
        builder.build(settings=settings, expects_pairs=True),
        name=name,
        reuse_processes=reuse_processes,
        files=[f"{path}#{shown}" for shown, path in files.files.items()],
        archives=[f"{path}#{shown}" for shown, path in files.archives.items()],
        # No module of the user's has defined this job.
        module="",
    )
    return job, ignored


def _require_text(properties: Properties) -> None:
    """Raise SpecError if the properties ask for another file system, or for keys and values other than text."""
    properties.require("fs.defaultFS", "file:///", "local")
    for column in ("map.output.key", "map.output.value", "job.output.key", "job.output.value"):
        properties.require(f"mapreduce.{column}.class", "org.apache.hadoop.io.Text")
    for side in ("map.input", "map.output", "reduce.input", "reduce.output"):
        properties.require(f"stream.{side}", "text")


def _compression_settings(properties: Properties) -> dict[str, object]:
    if not properties.flag(_COMPRESS, False):
        return {}
    codec_class = properties.text(f"{_COMPRESS}.codec", "DefaultCodec")
    codec = choose_class(f"{_COMPRESS}.codec", codec_class, tuple(_OUTPUT_CODECS))
    return {"output.compression": _OUTPUT_CODECS[codec]}


def _settings(steps: Sequence[Properties]) -> dict[str, object]:
    """Return the jobrunner settings that correspond to properties. Where steps differ, the most lenient value wins."""
    settings: dict[str, object] = {}
    timeouts = [step.integer("mapreduce.task.timeout", -1, least=0) for step in steps]
    if 0 in timeouts:  # In Hadoop, this disables the timeout.
        settings["attempt.timeout_ms"] = _NEVER_MS
    elif max(timeouts) > 0:
        settings["attempt.timeout_ms"] = min(_NEVER_MS, max(_TIMEOUT_MS_MIN, *timeouts))
    sides = [(step, side) for step in steps for side in ("map", "reduce")]
    attempts = max(step.integer(f"mapreduce.{side}.maxattempts", 0) for step, side in sides)
    if attempts:
        settings["attempt.failures_max"] = attempts
    # Build a list instead of short-circuiting, so that every property is read and none is reported as ignored.
    speculates = [step.flag(f"mapreduce.{side}.speculative", True) for step, side in sides]
    if not all(speculates):
        settings["attempt.speculation_percent"] = 0
    return settings
