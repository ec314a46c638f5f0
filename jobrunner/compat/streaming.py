"""The job that a Hadoop Streaming command line describes."""

import logging
import os
import re
import shutil
from xml.etree import ElementTree

from jobrunner.client.job import Job
from jobrunner.compat import steps
from jobrunner.compat.command_line import IGNORED, IGNORED_FLAGS, CommandLine, plain_path
from jobrunner.compat.java_classes import FieldSelection, aggregate
from jobrunner.compat.lines import INTERNAL_SEPARATOR
from jobrunner.compat.programs import Program, split_command
from jobrunner.compat.properties import Properties, warn_ignored
from jobrunner.compat.steps import HadoopStep, SideFiles, StepPhase, choose_class, class_name
from jobrunner.data.formats.inputs import FileInputFormat
from jobrunner.support.errors import SpecError

logger = logging.getLogger(__name__)

_JAVA_CLASS = re.compile(r"([a-z_]\w*\.){2,}[A-Z][\w$]*")
_SCRIPT_BYTES_MAX = 1 << 24
_SHELL_WORDS = frozenset({"|", "||", "&&", ">", ">>", "<"})


def streaming_job(line: CommandLine, files: SideFiles, *, runs_here: bool = False) -> Job:
    """Return the job for a command line, and add its files to `files`. Raises SpecError.

    `runs_here` means that the job runs on this machine, so its programs must be installed here or shipped.
    """
    if line.value("inputreader"):
        raise SpecError("-inputreader is not supported; to read XML or other records, use Job with a custom format")
    properties = _properties(line)
    # Rejects ${...} references to values that only Hadoop has.
    properties.check_references()
    _add_files(line, files)
    commands = _CommandParser(line, properties, files, runs_here=runs_here)
    ignored = [f"-{name}" for name in (*IGNORED, *IGNORED_FLAGS) if name in line.values]

    reducers = properties.integer("mapreduce.job.reduces", 1, least=0)
    reducer = None
    if reducers and line.value("reducer") != "NONE":
        reducer = commands.phase("reducer")
    mapper = commands.phase("mapper")
    combiner = StepPhase()
    if reducer is not None and aggregate not in reducer.filters:
        combiner = commands.phase("combiner")
    elif line.value("combiner"):
        ignored.append("-combiner")

    step = HadoopStep(
        properties=properties,
        variables=dict(line.assignments("cmdenv")),
        mapper=mapper,
        combiner=combiner.filters,
        reducer=reducer,
        reducers=reducers,
        partitioner=choose_class("-partitioner", line.value("partitioner"), steps.PARTITIONERS),
        output_format=choose_class("-outputformat", line.value("outputformat"), steps.OUTPUT_FORMATS),
    )

    format = _input_format(line, step)
    name = properties.text("mapreduce.job.name")
    # The user's programs start anew for each task, so they leave no state in the process that feeds them.
    job, unused = steps.build_job([step], line.inputs, format, files, name=name, reuse_processes=True)
    warn_ignored([*ignored, *unused])
    return job


def _properties(line: CommandLine) -> Properties:
    pairs = [pair for path in line.all("conf", "additionalconfspec") for pair in _read_configuration(path)]
    pairs += line.assignments("D")
    pairs += [("mapreduce.job.reduces", count) for count in line.all("numReduceTasks")]
    pairs += [("fs.defaultFS", url) for url in line.all("fs", "dfs")]
    if line.value("io") not in (None, "text"):
        raise SpecError(f"-io must be text, not {line.value('io')!r}")
    return Properties(pairs)


def _read_configuration(path: str) -> list[tuple[str, str]]:
    try:
        entries = ElementTree.parse(path).iter("property")
    except (OSError, ElementTree.ParseError) as error:
        raise SpecError(f"-conf: {path} cannot be read: {error}") from error
    return [(entry.findtext("name", "").strip(), entry.findtext("value", "")) for entry in entries]


def _add_files(line: CommandLine, files: SideFiles) -> None:
    for option in ("file", "files", "cacheFile", "archives", "cacheArchive"):
        entries = line.all(option)
        # The others take comma-separated lists.
        if option != "file":
            entries = [entry for value in entries for entry in value.split(",") if entry]
        for entry in entries:
            url = entry
            name = ""
            if not os.path.exists(entry):
                url, _, name = entry.partition("#")
            files.add(f"-{option}", plain_path(url), name, is_archive=option in ("archives", "cacheArchive"))


def _input_format(line: CommandLine, step: HadoopStep) -> FileInputFormat:
    properties = step.properties
    mapper = step.mapper
    kind = choose_class("-inputformat", line.value("inputformat"), steps.INPUT_FORMATS)
    if mapper.is_text:
        # The mapper is a program, not an emulated Java class.
        return steps.input_format(kind, properties, separator=steps.mapper_separator(kind, properties))
    has_text_keys = kind in ("KeyValueTextInputFormat", "SequenceFileAsTextInputFormat")
    if kind == "SequenceFileInputFormat" or (step.reducer and not (has_text_keys or mapper.filters)):
        fix = "use `-mapper cat`, KeyValueTextInputFormat or SequenceFileAsTextInputFormat"
        raise SpecError(f"without a -mapper program, the keys would be those of {kind}, which are not text; {fix}")
    if "textinputformat.record.delimiter" in properties.values:
        raise SpecError("textinputformat.record.delimiter can be used only with a -mapper program")

    # The mapper ignores the key.
    if mapper.filters and kind == "TextInputFormat":
        return steps.input_format(kind, properties, separator=None)
    return steps.input_format(kind, properties, separator=INTERNAL_SEPARATOR)


class _CommandParser:
    """Converts the values of -mapper, -combiner and -reducer to filters, which transform a task's lines."""

    def __init__(self, line: CommandLine, properties: Properties, files: SideFiles, *, runs_here: bool) -> None:
        self._line = line
        self._properties = properties
        self._files = files
        self._runs_here = runs_here

    def phase(self, role: str) -> StepPhase:
        """Return the phase for "mapper", "combiner" or "reducer". Raises SpecError."""
        command = self._line.value(role)
        properties = self._properties

        identity = "IdentityReducer"
        if role == "mapper":
            identity = "IdentityMapper"
        if command is None or class_name(command) == identity:
            return StepPhase(is_text=False)
        if role == "reducer" and (command.lower() == "aggregate" or class_name(command) == "ValueAggregatorReducer"):
            return StepPhase((aggregate,), is_text=False)
        if role != "combiner" and class_name(command) == "FieldSelectionMapReduce":
            side = "map" if role == "mapper" else "reduce"
            name = f"mapreduce.fieldsel.{side}.output.key.value.fields.spec"
            separator = properties.separator("mapreduce.fieldsel.data.field.separator")
            selection = FieldSelection.parse(name, properties.text(name, "0-:"), separator, is_mapper=role == "mapper")
            return StepPhase((selection,), is_text=False)
        if _JAVA_CLASS.fullmatch(command):
            raise SpecError(f"-{role} must be a program, not the Java class {command}; jobrunner runs no Java")

        statuses: tuple[int, ...] = (0,)
        if not properties.flag("stream.non.zero.exit.is.failure", True):
            statuses = tuple(range(256))
        return StepPhase((Program(role, self._arguments(role, command), statuses),))

    def _arguments(self, role: str, command: str) -> tuple[str, ...]:
        words = split_command(command)
        if not words:
            raise SpecError(f"-{role} must be a command, not {command!r}")

        operators = _SHELL_WORDS.intersection(command.split(), words)
        if operators:
            hint = "as in Hadoop, no shell runs the command; to use a shell, write sh -c '...'"
            logger.warning("-%s: %s is passed to %s as an argument: %s", role, min(operators), words[0], hint)

        program = words[0]
        shipped = self._files
        for name, path in shipped.files.items():
            if "/" in program and os.path.realpath(program) == os.path.realpath(path):
                program = name

        # Ship the program and its script, since Hadoop's local runner finds them even without -file.
        for word in map(os.path.normpath, (program, *words[1:2])):
            top_name = word.partition("/")[0]
            is_inside = not os.path.isabs(word) and top_name not in ("..", *shipped.archives)
            is_new = word not in shipped.files and top_name not in shipped.files
            if is_inside and is_new and os.path.isfile(word) and os.path.getsize(word) <= _SCRIPT_BYTES_MAX:
                shipped.add(f"-{role}", word, word)

        is_shipped = os.path.normpath(program).partition("/")[0] in shipped.top_names
        is_relative = "/" in program and not os.path.isabs(program)
        paths = (os.environ.get("PATH"), dict(self._line.assignments("cmdenv")).get("PATH"))
        is_missing = self._runs_here and not any(shutil.which(program, path=path) for path in paths)
        if not is_shipped and (is_relative or is_missing):
            raise SpecError(f"the -{role} program {program!r} is neither on PATH nor shipped with -file")
        return (program, *words[1:])
