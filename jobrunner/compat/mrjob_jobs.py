"""The job that an mrjob script describes.

mrjob's own runner class reads the options, mrjob.conf and the files to ship. That class has only a private interface,
so the `mrjob` extra pins mrjob's last release.
"""

import contextlib
import logging
import os
import re
import shlex
import sys
import traceback
from collections.abc import Iterator, Sequence
from importlib.util import find_spec

from mrjob.job import MRJob
from mrjob.options import _RUNNER_OPTS
from mrjob.runner import MRJobRunner

from jobrunner.client.job import Job
from jobrunner.compat import steps
from jobrunner.compat.input_formats import UnreadFiles
from jobrunner.compat.mrjob_tasks import Script, StepFunction
from jobrunner.compat.programs import Program
from jobrunner.compat.properties import Properties, warn_ignored
from jobrunner.compat.steps import HadoopStep, SideFiles, StepPhase, choose_class, class_name
from jobrunner.compat.workspace import Filter  # A function from blocks of lines to blocks of lines.
from jobrunner.data.formats.inputs import FileInputFormat
from jobrunner.engine.shipping.packing.local_modules import find_modules
from jobrunner.support.bytecode import nested_code
from jobrunner.support.errors import JobrunnerError, SpecError

logger = logging.getLogger(__name__)
# mrjob warns about this even if there is no mrjob.conf at all.
logging.getLogger("mrjob.conf").addFilter(lambda record: not record.getMessage().startswith("No configs specified"))

_USED_OPTS = frozenset({"cmdenv", "jobconf", "label", "py_files", "upload_archives", "upload_dirs", "upload_files"})
_UNSUPPORTED_OPTIONS = {
    "setup": "use --requirements for packages, cmdenv for variables, and DIRS or py_files for modules",
    "hadoop_extra_args": "use jobconf for properties",
    "sort_bin": "keys are sorted by their bytes",
}
_TASK_METHODS = ("execute", "run_mapper", "run_combiner", "run_reducer", "_wrap_protocols", "_read_input")
_SEPARATORS = (
    "stream.map.output.field.separator",
    "stream.reduce.input.field.separator",
    "stream.reduce.output.field.separator",
    "mapreduce.output.textoutputformat.separator",
)

# These can redefine the key or its order.
_KEY_PROPERTY = re.compile(r"^stream\.|comparator")

# With this many key fields, the whole line is the key, so values are sorted too.
_ALL_FIELDS = str(1 << 30)


class _OptionsRunner(MRJobRunner):  # type: ignore[misc]
    """A runner that only resolves the job's options."""

    OPT_NAMES = set(_RUNNER_OPTS)  # noqa: RUF012 - overrides mrjob's attribute
    _STEP_TYPES = frozenset({"streaming"})

    def __init__(self, job: MRJob) -> None:
        self.alias = job.options.runner or "inline"  # Selects the section of mrjob.conf.
        options = job._non_option_kwargs() | job._kwargs_from_switches(self.OPT_NAMES) | job._job_kwargs()
        super().__init__(steps=job._steps_desc(), **options)

    def get_hadoop_version(self) -> None:
        return None

    def _dir_archive_path(self, path: str) -> str:
        # Directories ship as they are.
        return path

    def _sort_values_jobconf(self) -> dict[str, str]:
        return {}


def mrjob_job(target: str, arguments: Sequence[str], files: SideFiles, *, output: str | None) -> Job:
    """Return the job for a script and its arguments, which include the inputs. Add its files to `files`.

    `target` is a path or a module name, optionally followed by :CLASS. Raises SpecError.
    """
    script = _read_script(target)
    with (
        contextlib.redirect_stdout(sys.stderr),
        _script_errors(script),
        script.started(script.path, [*arguments]) as job,
    ):
        _check_supported(job, output)
        runner = _OptionsRunner(job)
        translator = _StepTranslator(script, job, runner, files)
        hadoop_steps = [translator.step(number) for number in range(runner._num_steps())]
        format = translator.input_format(hadoop_steps[0])
        name = runner._opts["label"] or hadoop_steps[0].properties.text("mapreduce.job.name")
    built, unused = steps.build_job(hadoop_steps, job.options.args or ["-"], format, files, name=name)
    warn_ignored([*translator.ignored, *unused])
    return built


def _read_script(target: str) -> Script:
    source, _, job_class = target.rpartition(":")
    if os.path.exists(target) or not (source and job_class.isidentifier()):
        source = target
        job_class = ""
    if not os.path.exists(source) and not source.endswith(".py") and os.sep not in source:
        with contextlib.suppress(ImportError, ValueError):
            source = getattr(find_spec(source), "origin", None) or source
    try:
        with open(source, "rb") as file:
            return Script(os.path.abspath(source), file.read(), job_class)
    except OSError as error:
        raise SpecError(f"SCRIPT: {source} cannot be read: {error.strerror}") from error


@contextlib.contextmanager
def _script_errors(script: Script) -> Iterator[None]:
    """Convert errors of the script and of mrjob to SpecError. SystemExit, as from the script's --help, propagates."""
    try:
        yield
    except JobrunnerError:
        raise
    except Exception as error:
        frames = error.__traceback__
        while frames is not None and frames.tb_frame.f_code.co_filename != script.path:
            frames = frames.tb_next
        trace = ""
        if frames:
            trace = "".join(traceback.format_exception(type(error), error, frames))
        raise SpecError(f"SCRIPT: {script.path}: {type(error).__name__}: {error}", traceback=trace) from error


def _check_supported(job: MRJob, output: str | None) -> None:
    """Raise SpecError for a job that cannot run as it would under mrjob."""
    name = type(job).__name__
    if job.is_task():
        raise SpecError("remove --mapper, --combiner, --reducer and --spark, which mrjob uses only to run one task")
    if job.options.output_dir not in (None, output):
        raise SpecError(f"give the output only with --output, instead of --output-dir {job.options.output_dir!r}")
    if job.options.step_output_dir:
        raise SpecError("--step-output-dir is not supported, because all steps form one job")
    for method in _TASK_METHODS:
        if getattr(type(job), method) is not getattr(MRJob, method):
            raise SpecError(f"{name} overrides {method}(), which jobrunner does not call; use a protocol instead")
    if type(job).run_job is not MRJob.run_job:
        logger.warning("%s.run_job() is not called, because jobrunner runs the steps", name)
    step_types = [step["type"] for step in job._steps_desc()]
    for number, step_type in enumerate(step_types, 1):
        if step_type != "streaming":
            raise SpecError(f"step {number} of {name} is a {step_type} step, but only MRStep is supported")
    if not step_types:
        raise SpecError(f"{name} has no steps: define a mapper, a reducer or steps()")


class _StepTranslator:
    """Converts the steps of a job to Hadoop steps, as mrjob's `hadoop` runner does."""

    def __init__(self, script: Script, job: MRJob, runner: _OptionsRunner, files: SideFiles) -> None:
        self._script = script
        self._job = job
        self._runner = runner
        defaults = runner._default_opts()
        changed = [name for name, value in runner._opts.items() if value and value != defaults.get(name)]
        for name in _UNSUPPORTED_OPTIONS.keys() & changed:
            raise SpecError(
                f"the mrjob option {name} is not supported, and could change the result; {_UNSUPPORTED_OPTIONS[name]}"
            )
        self.ignored = [f"the mrjob option {name}" for name in sorted(changed) if name not in _USED_OPTS]
        self._imports = self._add_files(files)
        self._partitioner = self._choose_class("PARTITIONER", job.partitioner(), steps.PARTITIONERS)
        self._output_format = self._choose_class(
            "HADOOP_OUTPUT_FORMAT", job.hadoop_output_format(), steps.OUTPUT_FORMATS
        )

    def _choose_class(self, option: str, name: str | None, allowed: Sequence[str]) -> str:
        """Refuse an unknown Java class, unless the user asked for a runner that ignores it."""
        if name and class_name(name) not in allowed and self._job.options.runner in ("inline", "local"):
            logger.warning("%s = %s is ignored, as by mrjob's %s runner", option, name, self._runner.alias)
            name = None
        try:
            return choose_class(option, name, allowed)
        except SpecError as error:
            raise SpecError(f"{error}; to ignore it as mrjob's inline runner does, add: -- -r inline") from None

    def _add_files(self, files: SideFiles) -> tuple[str, ...]:
        """Ship the job's files, the script and its local modules. Return the names to put on sys.path."""
        script = self._script
        directory = self._runner._working_dir_mgr
        files.add("SCRIPT", script.path)
        for name, path in directory.name_to_path("file").items():
            files.add("FILES", path, name)
        for name, path in directory.name_to_path("archive").items():
            files.add("DIRS, ARCHIVES", path, name, is_archive=True)
        for path in self._runner._opts["py_files"]:
            files.add("py_files", path)

        shipped_names = files.top_names
        code = compile(script.source, script.path, "exec", dont_inherit=True)
        for module in find_modules([], nested_code(code), []).local:
            name = module.name.replace(".", "/")
            if module.search is None:
                # It is not a package.
                name += ".py"
            else:
                name += "/__init__.py"
            if module.file and name.partition("/")[0] not in shipped_names:
                files.add("SCRIPT", module.file, name)

        return tuple(map(os.path.basename, self._runner._opts["py_files"]))

    def step(self, number: int) -> HadoopStep:
        """Return a step, counting from 0. Raises SpecError."""
        description = self._runner._get_step(number)
        jobconf = self._runner._jobconf_for_step(number)

        partitioner = self._partitioner
        defaults = {}
        if self._job.sort_values() and {"reducer", "combiner"} & description.keys():
            defaults["stream.num.map.output.key.fields"] = _ALL_FIELDS
            if not self._job.partitioner():
                partitioner = "KeyFieldBasedPartitioner"
            if partitioner == "KeyFieldBasedPartitioner":
                defaults["mapreduce.partition.keypartitioner.options"] = "-k1,1"
        properties = Properties([*defaults.items(), *((name, str(value)) for name, value in jobconf.items())])

        has_reducer = "reducer" in description
        variables = {name.replace(".", "_"): str(value) for name, value in jobconf.items()}

        combiner = self._filters(number, "combiner")
        has_plain_keys = has_reducer and not any(map(_KEY_PROPERTY.search, properties.values))
        combine_function = None
        if len(combiner) == 1 and isinstance(combiner[0], StepFunction):
            combine_function = combiner[0]
        mapper = StepPhase(self._filters(number, "mapper", may_regroup=has_plain_keys, combiner=combine_function))

        reducer = None
        reducers = 0
        if has_reducer:
            reducer = StepPhase(self._filters(number, "reducer"))
            reducers = properties.integer("mapreduce.job.reduces", 0)

        return HadoopStep(
            properties=properties,
            variables=variables | {name: str(value) for name, value in self._runner._cmdenv().items()},
            mapper=mapper,
            combiner=combiner,
            reducer=reducer,
            reducers=reducers,
            partitioner=partitioner,
            output_format=self._output_format,
            # Do not rebuild lines from key and value.
            keeps_lines=properties.values.keys().isdisjoint(_SEPARATORS),
            file_scheme="file://",
        )

    def _filters(
        self, number: int, role: str, *, may_regroup: bool = False, combiner: StepFunction | None = None
    ) -> tuple[Filter, ...]:
        description = self._runner._get_step(number)
        if role not in description:
            return ()
        if command := description[role].get("command"):
            return (Program(f"{role}_cmd", tuple(shlex.split(command)), splits_at_cr=False),)

        function = StepFunction(
            script=self._script,
            step=number,
            role=role,
            arguments=tuple(self._runner._mr_job_extra_args()),
            imports=self._imports,
            is_raw=role == "mapper" and "input_manifest" in description,
            decompresses=self._runner.alias != "inline",
            may_regroup=may_regroup,
            combiner=combiner,
        )

        # grep exits with status 1 if nothing matches.
        if command := description[role].get("pre_filter"):
            pre_filter = Program(f"{role}_pre_filter", ("/bin/sh", "-c", command), statuses=(0, 1), splits_at_cr=False)
            return pre_filter, function
        return (function,)

    def input_format(self, first: HadoopStep) -> FileInputFormat:
        if self._runner._uses_input_manifest():
            # Gives each file a task. The mapper opens the file itself.
            return UnreadFiles()
        kind = self._choose_class("HADOOP_INPUT_FORMAT", self._job.hadoop_input_format(), steps.INPUT_FORMATS)
        separator = steps.mapper_separator(kind, first.properties)
        return steps.input_format(kind, first.properties, separator=separator, splits_at_cr=False)
