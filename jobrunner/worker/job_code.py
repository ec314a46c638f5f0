"""Loads a job's code in the process that runs it: modules, functions, packages and files that the job brought along.

Modules come from the code bundle, as they were when the job was submitted. Each keeps the name that its file has on the
client. So tracebacks name this file, and a module finds the files beside it if it runs on the same machine. Tracebacks
and pdb show the submitted lines, even if the file has changed since.
"""

import linecache
import os
import sys
from collections.abc import Callable, Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import decode_source, find_spec, spec_from_file_location
from types import ModuleType

import msgspec

from jobrunner.planner.code_bundle import Bundle, ModuleSource, StepCode, open_code
from jobrunner.planner.plan import JobPlan, decode_plan
from jobrunner.protocol.values import TaskKind
from jobrunner.protocol.worker import MapDone, OutputDone
from jobrunner.shuffle.decorators import is_batch
from jobrunner.storage import input_formats
from jobrunner.storage.filesystem import preload, use_config_dir
from jobrunner.worker import ipc
from jobrunner.worker.map_task import run_map
from jobrunner.worker.module_state import state_left_by
from jobrunner.worker.reduce_task import run_merge, run_reduce
from jobrunner.worker.task_storage import FILES, TaskStorage


class StageCode(msgspec.Struct, frozen=True):
    """The plan and functions of one stage. `final`: its output is the job's output.

    An attempt of a `stateful` stage may leave state in its process, so no other attempt should run there.
    """

    plan: JobPlan
    step: StepCode
    final: bool
    stateful: bool = False

    def run_attempt(
        self,
        run: ipc.ExecuteAttempt,
        progress: Callable[[], None],
        on_fetched: Callable[[], None],
        storage: TaskStorage = FILES,
    ) -> MapDone | OutputDone:
        """Run an attempt to its end. Raises LostOutput, and any error of user code, reading or writing."""
        if run.start.kind is TaskKind.REDUCE:
            return run_reduce(run, self.plan, self.step, progress, on_fetched, final=self.final, storage=storage)
        if run.start.kind is TaskKind.MERGE:
            return run_merge(run, self.plan, self.step, progress, on_fetched)
        return run_map(run, self.plan, self.step, progress, on_fetched, storage=storage)


class JobCode(msgspec.Struct, frozen=True):
    """A job's plan and functions. `stateful` has the names of stages that may leave state in their process."""

    plan: JobPlan
    plan_file: str
    steps: list[StepCode]
    stateful: frozenset[str] = frozenset()

    def for_job(self, plan_file: str) -> "JobCode":
        """Return the same functions with the plan of another job that has the same code."""
        plan = load_plan(plan_file)
        return JobCode(plan, plan_file, self.steps, _stateful_stages(plan, self.steps))

    def by_stage(self) -> dict[str, StageCode]:
        stages = {}
        for spec in self.plan.stages:
            step = self.plan.step_of(spec.name)
            stages[str(spec.name)] = StageCode(
                self.plan.for_step(step), self.steps[step], spec.final, spec.name in self.stateful
            )
        return stages


def load_code(code_file: str, plan_file: str) -> JobCode:
    """Import the job's modules in this process. Raises any error that they raise."""
    plan = load_plan(plan_file)  # First: the agent deletes the file when the job is over, but others may have its code.
    with open(code_file, "rb") as file:
        bundle = open_code(file.read())
    here = f"{sys.version_info.major}.{sys.version_info.minor}"
    if bundle.python != here:
        raise RuntimeError(f"the job was packed with Python {bundle.python}, this worker runs {here}")
    if bundle.requirements is not None:
        from jobrunner.worker.environment import enter_environment  # Most jobs have none.

        enter_environment(bundle.requirements, os.path.dirname(os.path.dirname(code_file)))
    sys.path[:0] = [path for path in bundle.sys_path if path not in sys.path]
    serve_modules(bundle)
    _check_installed(bundle.installed)
    if bundle.files:
        from jobrunner.worker.side_files import enter_files

        enter_files(bundle.files, code_file)
    preload([plan.output.url, *(file.url for file in plan.inputs)])
    for input_plan in (plan.input, *plan.more_inputs):
        input_formats.preload(input_plan.format)
    len(plan.splits)  # Decodes them now, once for all slots that are forked later.
    steps = bundle.load()
    code = JobCode(plan, plan_file, steps, _stateful_stages(plan, steps))
    if any(is_batch(function) for step in code.steps for function in (step.map, *step.maps)):
        import numpy.ma  # noqa: F401 - pyarrow imports it when a function makes a column of a numpy array
    return code


def load_plan(plan_file: str) -> JobPlan:
    with open(plan_file, "rb") as file:
        plan = decode_plan(file.read())
    use_config_dir(plan.storage_config_dir)
    return plan


def serve_modules(bundle: Bundle) -> None:
    """Have this process import the bundle's modules from the bundle."""
    for module in bundle.modules:
        if module.file:
            _show_lines(module.file, module.source)
    for file, text in bundle.texts.items():
        _show_lines(file, text.encode())
    sys.meta_path.insert(0, _BundleFinder({module.name: module for module in bundle.modules}))


def _stateful_stages(plan: JobPlan, steps: list[StepCode]) -> frozenset[str]:
    stages = set()
    for spec in plan.stages:
        step = steps[plan.step_of(spec.name)]
        is_map = spec.kind is TaskKind.MAP
        if state_left_by((step.map, *step.maps, step.combine, step.partition) if is_map else (step.reduce,)):
            stages.add(str(spec.name))
    return frozenset(stages)


def _check_installed(names: Sequence[str]) -> None:
    """Raise ModuleNotFoundError now for modules that this worker lacks, not when a function imports them."""
    missing = [name for name in names if name not in sys.modules and find_spec(name) is None]
    if missing:
        raise ModuleNotFoundError(f"No module named {' and '.join(map(repr, missing))}", name=missing[0])


def _show_lines(file: str, source: bytes) -> None:
    """Have tracebacks show these lines for `file`."""
    try:
        lines = decode_source(source).splitlines(keepends=True)
    except (SyntaxError, UnicodeDecodeError):
        return
    linecache.cache[file] = (len(source), None, lines, file)  # Without a time, linecache never looks at the file.


class _BundleFinder(MetaPathFinder):
    def __init__(self, modules: dict[str, ModuleSource]) -> None:
        self._modules = modules

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        module = self._modules.get(name)
        if module is None:
            return None
        if not module.file:
            spec = ModuleSpec(name, None, is_package=True)
            spec.submodule_search_locations = module.search
            return spec
        loader = _BundleLoader(name, module.file, module.source)
        return spec_from_file_location(name, module.file, loader=loader, submodule_search_locations=module.search)


class _BundleLoader(SourceFileLoader):
    """Loads a module from its submitted source. Data files of its package are read from the disk."""

    def __init__(self, name: str, path: str, source: bytes) -> None:
        super().__init__(name, path)
        self._source = source

    def get_data(self, path: str) -> bytes:
        return self._source if path == self.path else super().get_data(path)

    def path_stats(self, path: str) -> dict[str, float]:
        raise OSError("compiled files are of the file as it is now")
