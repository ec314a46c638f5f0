"""Loading of a job's modules, functions, packages and side files (shipped data files) into the executing process.

Modules are imported from the code bundle, as submitted. See `shipping/loading/importing.py`.
"""

import importlib
import multiprocessing
import os
import sys
from collections.abc import Callable, Sequence
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import msgspec

from jobrunner.data.formats.inputs import InputFormat, unwrapped
from jobrunner.data.formats.registry import is_built_in, is_planned_table, load_format, require_extras
from jobrunner.data.formats.values.arrow_data import ArrowData
from jobrunner.data.formats.values.items import Items
from jobrunner.data.storage.blobs import catalog
from jobrunner.data.storage.filesystem import preload
from jobrunner.data.storage.options import StorageOptions
from jobrunner.engine.functions.background import watch_threads
from jobrunner.engine.functions.pickling import set_pickling_by_value
from jobrunner.engine.functions.random_numbers import seed_task
from jobrunner.engine.functions.timing import function_times
from jobrunner.engine.functions.traits import traits_of
from jobrunner.engine.functions.user_function import combiner_of
from jobrunner.engine.graph.stages import StageFunctions
from jobrunner.engine.planner.plan import JobPlan, StagePlan, decode_plan, with_whole_listing
from jobrunner.engine.program.checks.process_reuse import may_leave_state
from jobrunner.engine.resume.task import opened_files
from jobrunner.engine.runtime import ipc
from jobrunner.engine.runtime.finished_work import process_environment, run_or_reuse
from jobrunner.engine.runtime.interrupts import failing_if_interrupted
from jobrunner.engine.runtime.map_task import run_map
from jobrunner.engine.runtime.pool_children import share_job_with_children
from jobrunner.engine.runtime.reduce_task import run_reduce
from jobrunner.engine.runtime.unawaited import detecting_unawaited_coroutines
from jobrunner.engine.shipping import variables
from jobrunner.engine.shipping.arguments import stored_command_line
from jobrunner.engine.shipping.bundle import Bundle, JobFunctions, open_code
from jobrunner.engine.shipping.distributions import installed_distributions, jobrunner_requirements
from jobrunner.engine.shipping.loading.gpus import gpus
from jobrunner.engine.shipping.loading.importing import import_warnings, importing, install_bundle_importer, warn
from jobrunner.engine.shipping.loading.open_files import flush_job_buffers
from jobrunner.engine.shuffle.reduce_side.fetch import OutputTracker
from jobrunner.engine.shuffle.timing import stopwatch
from jobrunner.protocol.values import TaskKind
from jobrunner.protocol.worker import MapResult, OutputResult
from jobrunner.support.errors import NonRetryableError
from jobrunner.support.spec.plan_values import files_among
from jobrunner.support.system.portability import process_info
from jobrunner.support.system.resource_trackers import detach_resource_trackers

_INHERITED_MODULES = "their process shared the modules of a program that was started without PYTHONHASHSEED=0"


class StageCode(msgspec.Struct, frozen=True):
    """The plan and functions of one stage.

    An attempt of a `stateful` stage may leave state in its process, so the process should not be reused. With
    `reuse_processes`, the job has asked for processes to be reused regardless of such state.
    """

    plan: JobPlan
    functions: StageFunctions
    stateful: bool = False
    reuse_processes: bool = False

    @property
    def function(self) -> object:
        """The function that turns the stage's input into its output."""
        return self.functions.reduce if self.functions.map is None else self.functions.map

    def run_attempt(
        self,
        run: ipc.ExecuteAttempt,
        progress: Callable[[], None],
        tracker: OutputTracker | None,
        *,
        after_calls: Callable[[], None] = lambda: None,
        flush: Callable[[], None] = flush_job_buffers,
    ) -> MapResult | OutputResult:
        """Run an attempt. Raises LostOutput and propagates errors from user code and I/O.

        `after_calls` runs after the functions' `close()`, while they can still count and write to named outputs.
        `flush` then writes out what they have buffered. Both run before the attempt counts as finished work.
        """
        if not self.plan.executes_locally:
            seed_task(run.start.attempt.task, self.plan.seeds)
        # Caches that outlive a task decide which objects are identical, so pickles must not depend on that.
        set_pickling_by_value(is_on=self.reuse_processes or self.plan.has_timeouts)
        if self.plan.resume is None:
            return self._compute(run, progress, tracker, after_calls, flush)
        try:
            compute = partial(self._compute, run, progress, tracker, after_calls, flush)
            has_cache = bool(traits_of(self.function).with_cache)
            return run_or_reuse(run, self.plan, progress, compute, may_rerun=tracker is not None, has_cache=has_cache)
        finally:
            # Later tasks cannot inherit what this one has read.
            if not (self.stateful or self.reuse_processes):
                opened_files.observer.forget_tasks()

    def _compute(
        self,
        run: ipc.ExecuteAttempt,
        progress: Callable[[], None],
        tracker: OutputTracker | None,
        after_calls: Callable[[], None],
        flush: Callable[[], None],
    ) -> MapResult | OutputResult:
        function_times.begin()
        run_task = run_reduce if run.start.kind is TaskKind.REDUCE else run_map
        # The result of an interrupted attempt must not be stored for `resume` either.
        with failing_if_interrupted(), detecting_unawaited_coroutines():
            result = run_task(run, self.plan, self.functions, progress, tracker, after_calls)
            flush()
        # The function may have caught the error of its lookup.
        variables.refuse_missed()
        notes = msgspec.structs.replace(
            result.notes,
            phase_us=stopwatch.spent_us(),
            phase_bytes=stopwatch.moved_bytes(),
            fetch_rates=stopwatch.fetch_rates,
            functions=function_times.notes(),
            warnings=(*result.notes.warnings, *sorted(import_warnings)),
        )
        return msgspec.structs.replace(result, notes=notes)


class JobCode(msgspec.Struct, frozen=True):
    """A job's plan and functions. `stateful` has the positions of the stages that may leave state in their process."""

    plan: JobPlan
    plan_file: str
    functions: JobFunctions
    stateful: range = range(0)
    open_files: int = 0  # Number of files that the import left open.
    reuse_processes: bool = False

    def plan_with_formats(self) -> JobPlan:
        """Return the plan with format objects in place of their descriptions. Raises SpecError."""
        shipped = self.functions.formats
        return self.plan.with_formats(
            lambda key, format: shipped[key] if key in shipped and not is_planned_table(format) else load_format(format)
        )

    def by_stage(self) -> dict[str, StageCode]:
        plan = self.plan_with_formats()
        return {
            stage.name: StageCode(
                plan, _functions_of(stage, self.functions), position in self.stateful, self.reuse_processes
            )
            for position, stage in enumerate(self.plan.stages)
        }


def load_code(code_file: str, plan_file: str) -> JobCode:
    """Import the job's modules into this process, whose requirements must be installed. Import errors propagate."""
    plan = load_plan(plan_file)
    env = variables.stored_env(plan.large_blobs)
    variables.set_variables(env)
    gpus.are_requested = any(stage.resources.milli_gpus for stage in plan.stages)
    StorageOptions(plan.storage).dedicate_process()
    bundle = open_code(Path(code_file).read_bytes())
    python = f"{sys.version_info.major}.{sys.version_info.minor}"
    if bundle.python != python:
        raise RuntimeError(f"the job was submitted with Python {bundle.python}, this worker runs {python}")

    worker_directory = os.path.dirname(os.path.dirname(code_file))
    sys.path[:0] = [path for path in bundle.sys_path if path not in sys.path]
    if bundle.packages:
        from jobrunner.engine.shipping.loading.side_files import enter_packages

        enter_packages(bundle.packages, code_file)

    if bundle.versions:
        _check_versions(bundle)
    install_bundle_importer(bundle)
    _check_installed(bundle.installed)

    if bundle.files:
        from jobrunner.engine.shipping.loading.side_files import enter_files

        enter_files(bundle.files, code_file)
    preload(_urls_of(plan))

    # Decode the splits once, before slots are forked.
    len(plan.splits)

    detach_resource_trackers()
    # Otherwise each child of a pool would import jobrunner and Arrow itself.
    multiprocessing.set_forkserver_preload([__name__])

    open_before_import = process_info.open_files()
    side_files_directory = ""
    if bundle.files:
        side_files_directory = os.getcwd()
    sys.argv[:] = command_line = stored_command_line(bundle, plan.large_blobs)
    functions = _import_functions(bundle, worker_directory, env)
    # The import may have repeated a change that the program has already made.
    sys.argv[:] = command_line
    # A module may have changed directory, but tasks expect their side files here.
    if side_files_directory:
        os.chdir(side_files_directory)

    if plan.resume is not None:
        # Cached before slots are forked, and before tasks change variables.
        process_environment()
    if bundle.reuse_processes:
        stateful = range(0)
    else:
        stateful = _stateful_stages(plan, functions, [module.name for module in bundle.modules])
    code = JobCode(
        plan=plan,
        plan_file=plan_file,
        functions=functions,
        stateful=stateful,
        open_files=len(process_info.open_files() - open_before_import),
        reuse_processes=bundle.reuse_processes,
    )

    _import_format_libraries(code.plan_with_formats())
    maps = [function for stage in functions.stages.values() for function in (stage.map, *stage.maps)]
    if any(traits_of(function).gives == "tables" for function in maps):
        import numpy.ma  # noqa: F401 - pyarrow would import it in each slot, to convert numpy arrays
    watch_threads()
    share_job_with_children(partial(load_code, code_file, plan_file), code_file)
    return code


def _urls_of(plan: JobPlan) -> list[str]:
    urls = [plan.output.url]
    if plan.resume:
        urls.append(plan.resume.checkpoint)
    return urls + [file.url for file in (*plan.path_files, *files_among(plan.inputs))]


def _import_format_libraries(plan: JobPlan) -> None:
    """Import the formats' libraries once, before slots are forked. Raises SpecError if an extra is missing."""
    formats = [unwrapped(source.format) for source in plan.sources]  # Without a dataset's wrappers.
    formats += [output.format for output in (plan.output, *plan.outputs.values())]
    require_extras(formats, where="on this worker")
    for format in formats:
        for module in format.preload:
            importlib.import_module(module)


def _import_functions(bundle: Bundle, worker_directory: str, env: variables.Variables) -> JobFunctions:
    """Import the job's modules, and note the files that they read."""
    is_inherited = any(module.name in sys.modules for module in bundle.modules)
    with importing(), opened_files.observer.observing(worker_directory):
        try:
            functions = bundle.load()
        except Exception as error:
            if variables.missed:
                error.add_note(variables.describe_missed())
            raise
    variables.missed.clear()
    # `env=` overrides what the program has set.
    variables.set_variables(env)
    opened_files.observer.end_import(reuse_blocker=_INHERITED_MODULES if is_inherited else "")
    return functions


def load_plan(plan_file: str) -> JobPlan:
    plan = decode_plan(Path(plan_file).read_bytes())
    catalog.add_directory(os.path.dirname(os.path.abspath(plan_file)), plan.large_blobs)
    return plan


def load_whole_plan(plan_file: str) -> JobPlan:
    """Load a plan with all its files and splits. If these are in a separate blob, it must be in the same directory."""
    plan = load_plan(plan_file)
    if plan.listing is None:
        return plan
    return with_whole_listing(plan, Path(plan_file).with_name(plan.listing.whole).read_bytes())


def _functions_of(stage: StagePlan, functions: JobFunctions) -> StageFunctions:
    # The planner has added this stage only to write rows to output files.
    if stage.is_side:
        return StageFunctions()
    return functions.stages[stage.name]


def _is_stateless_format(format: object) -> bool:
    """Return True for plain values from memory, and for a dataset's wrapper around a built-in format."""
    underlying = unwrapped(format) if isinstance(format, InputFormat) else format
    if type(underlying) is Items:
        return not may_leave_state(underlying.shared_code)
    return type(underlying) is ArrowData or (underlying is not format and is_built_in(underlying))


def _stateful_stages(plan: JobPlan, functions: JobFunctions, shipped: Sequence[str]) -> range:
    """Return the positions of the first stateful stage and all later stages, which may call methods on its values."""
    # A custom format is an object with attributes, and any stage may read or write with it.
    if not all(map(_is_stateless_format, functions.formats.values())):
        return range(len(plan.stages))
    for position, stage in enumerate(plan.stages):
        code = _functions_of(stage, functions)
        called: tuple[object, ...]
        if stage.kind is TaskKind.MAP:
            maps = (code.map, *code.maps)
            with_timeout = maps if plan.input.timeout_s else traits_of(code.map).with_timeout
            called = (*maps, combiner_of(code), code.partition)
        else:
            with_timeout = traits_of(code.reduce).with_timeout
            called = (code.reduce,)
        if may_leave_state(called, with_timeout=with_timeout, shipped=shipped):
            return range(position, len(plan.stages))
    return range(0)


def _check_installed(names: Sequence[str]) -> None:
    """Raise ModuleNotFoundError early for missing modules, instead of when a function imports them."""
    missing = [name for name in names if name not in sys.modules and find_spec(name) is None]
    if missing:
        raise ModuleNotFoundError(f"No module named {' and '.join(map(repr, missing))}", name=missing[0])


def _check_versions(bundle: Bundle) -> None:
    """Raise NonRetryableError, or warn, if this worker has other versions than the submitter.

    Suffixes such as +cpu are ignored.
    """
    installed = installed_distributions()
    errors = []
    for name, submitted in bundle.versions.items():
        if name not in installed or installed[name].version.partition("+")[0] == submitted.partition("+")[0]:
            continue
        difference = f"the job was submitted with {name} {submitted}, but a worker has {installed[name].version}"
        if bundle.check_versions and all(requirement.name != name for requirement in jobrunner_requirements()):
            errors.append(difference)
        else:
            warn(difference)
    if errors:
        raise NonRetryableError(
            f"{'; '.join(errors)}: pin your versions with requirements= (--requirements uv.lock), install them on the "
            "workers, or accept the difference with check_versions=False (--no-check-versions)"
        )
