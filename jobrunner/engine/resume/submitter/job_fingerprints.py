"""The fingerprints of a job's stages, from their code (`stage_fingerprint.py`) and from the settings in the plan.

A fingerprint consists of *parts*: named hashes of the code and settings that determine a stage's output.

In format 2, a fingerprint omits our own options while they have their defaults, and the modules of our own classes. It
therefore survives a release that adds an option or moves code. Format 1, of release 0.1.0, hashed both. A hash cannot
be converted, so a lineage keeps the format in which it began.
"""

from collections.abc import Set
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import asdict, replace

from jobrunner.data.formats.registry import describe_format, load_format
from jobrunner.engine.functions.pickling import memo_class_count
from jobrunner.engine.functions.traits import traits_of
from jobrunner.engine.functions.user_function import combiner_of
from jobrunner.engine.graph.stages import JobGraph, Stage
from jobrunner.engine.planner.plan import Fingerprint, JobPlan, ResumePlan, StagePlan
from jobrunner.engine.program.reach import Reach
from jobrunner.engine.program.stage_reach import function_ids
from jobrunner.engine.resume.records import digest
from jobrunner.engine.resume.submitter.stage_fingerprint import CodeFingerprint, JobFingerprinter
from jobrunner.engine.shipping.bundle import open_code
from jobrunner.protocol.values import MAIN_OUTPUT, TaskKind
from jobrunner.support.encoding.defaults import changed_fields, without_defaults
from jobrunner.support.format_versions import newer_format
from jobrunner.support.ids import StageName
from jobrunner.support.spec.plan_values import PlannedFormat

# Only a resumed run needs the module.
if TYPE_CHECKING:
    from jobrunner.engine.resume.matching import History

_FORMAT = 2
_FORMAT_PART = "the format of fingerprints"  # Absent in format 1.

_PARTS_MAX = 200  # Further parts of a fingerprint share one hash.

# Output of old and new code is compatible only if both partition, combine and encode records alike. Therefore
# `ignore_code_changes` ignores only the map and reduce functions, and the helpers that a combine function calls.
_COMBINING_ROLES = ("combine function", "kind of reduce function")
_CHANGEABLE_ROLES = {"map function", "reduce function", *_COMBINING_ROLES}

# These fields do not affect a task's output, or are covered elsewhere. Any other field is part of the fingerprint.
_PLAN_IGNORED = {
    "job", "name", "code", "params", "splits", "stages", "sources", "inputs", "input_paths", "seeds", "output",
    "outputs", "output_settings", "attempt", "storage", "large_blobs", "resume", "merge_files",
    "has_requirements", "has_timeouts", "library_key", "code_bytes",
    "listing", "own_split", "executes_locally", "given_mappers",
}  # fmt: skip
_STAGE_IGNORED = {
    "resources", "name", "tasks", "locations", "first_split", "shuffle", "first_partition",
    "first_part", "balancing", "regroup_writers", "is_expensive",
}  # fmt: skip
# Format 2 also ignores these. The stages that `reducers` affects differ in other fields, and so do those with named
# outputs. The only other side partition is that of `on_error="keep"`, which is empty unless a call has failed.
_IGNORED_SINCE_FORMAT_2 = {"given_reducers", "side_partitions"}
_INPUT_IGNORED = {
    "format", "split_bytes", "split_files_max", "directory_checks", "bad_records", "bad_records_max",
    "on_error", "retries", "timeout_s", "max_error_rate", "consecutive_failures_max",
}  # fmt: skip


def _format_of(history: "History | None") -> int:
    """Return the format of a run's fingerprints. Raises LogTooNew if its lineage has a newer one."""
    if history is None:
        return _FORMAT
    format = int(history.latest.fingerprints[0].parts.get(_FORMAT_PART, 1))
    if format > _FORMAT:
        raise newer_format(f"resume: the finished work of job {history.latest.job}", found=format, supported=_FORMAT)
    return format


class JobCodeFingerprints:
    """The fingerprints of a job's code, by stage and input. A stage that reads no files has input 0."""

    def __init__(self, job: JobGraph, snapshot: Reach, code: bytes, history: "History | None" = None) -> None:
        self.job = job
        self._is_portable = _format_of(history) > 1
        self.fingerprinter = JobFingerprinter(snapshot, open_code(code), is_portable=self._is_portable)
        formats: dict[int | str, object] = snapshot.roots.formats
        functions = function_ids(function for stage in job.stages for _, function in stage.functions.by_role())
        named_formats = {f"format of output {name}": formats[name] for name in job.named_outputs if name in formats}

        self.stages: dict[tuple[str, int], CodeFingerprint] = {}
        self._invariants: dict[tuple[str, int], CodeFingerprint] = {}  # What `ignore_code_changes` still compares.
        for stage in job.stages:
            for source in job.source_indexes(stage) or [0]:
                roles = _function_roles(stage, source)
                roles["input format"] = None
                if stage.sources:
                    roles["input format"] = formats.get(source)

                # For a stage without an output, a separate "side stage" writes the named outputs.
                if stage.output:
                    roles |= named_formats
                    roles[f"format of output {stage.output}"] = formats.get(stage.output)
                self.stages[stage.name, source] = self.fingerprinter.of(dict(sorted(roles.items())), functions)
                invariant_roles = sorted(roles.keys() - _CHANGEABLE_ROLES)
                invariant = {role: roles[role] for role in invariant_roles if roles[role] is not None}
                if invariant:
                    self._invariants[stage.name, source] = self.fingerprinter.of(invariant, functions)

        output_formats = {f"format of output {name}": formats.get(name) for name in job.outputs}
        self._side_stage = self.fingerprinter.of(named_formats | output_formats, functions)
        self._classes = self.fingerprinter.class_names()

        self._dependencies: dict[str, str] = {}
        if job.depends_on:
            from jobrunner.engine.resume.submitter.dependencies import dependency_versions

            self._dependencies = dependency_versions(job)

    def added_to(self, plan: JobPlan, resume: ResumePlan, history: "History | None") -> JobPlan:
        """Return the plan with `resume`, its fingerprints, and the class numbers of the rows in `history`."""
        if history is None:
            classes = tuple(dict.fromkeys(self._classes))
            memo_size = memo_class_count(len(classes))
        else:
            # Rows refer to classes by number, so the numbers of earlier runs must stay valid.
            classes = tuple(dict.fromkeys([*history.latest.classes, *self._classes]))
            memo_size = history.latest.memo_class_count
        numbers = {name: number for number, name in enumerate(self._classes)}
        resume = replace(
            resume,
            fingerprints=self._fingerprints(plan, resume.run),
            policies=self._policies(),
            classes=classes,
            class_order=tuple(numbers.get(name, -1) for name in classes),
            memo_class_count=memo_size,
        )
        return replace(plan, resume=resume)

    def _policies(self) -> dict[str, str]:
        # In format 1, they are part of the code.
        stages = self.job.stages if self._is_portable else ()
        return {policy.name: digest(policy) for stage in stages for policy in traits_of(stage.function).policies}

    def _fingerprints(self, plan: JobPlan, run: str) -> tuple[Fingerprint, ...]:
        """Return a fingerprint for each stage and input. Code that cannot be compared matches only within this run."""
        hasher = _SettingsHasher(self._is_portable)
        shared = self._shared_parts(plan, hasher)
        codes = self.stages | {(stage.name, 0): self._side_stage for stage in plan.stages if stage.is_side}
        before_stored = _stages_up_to_stored_results(self.job)
        own_paths = {plan.output.url, *(file.url for file in plan.inputs)}
        fingerprints: list[Fingerprint] = []
        for (name, source), code in codes.items():
            stage = plan.stage(StageName(name))
            settings = shared | _settings_parts(plan, stage, source, hasher)
            if plan.merge_files and name not in before_stored:
                settings |= _table_parts(plan, stage, hasher)
            invariant_code = self._invariants.get((name, source))
            # The only user code of a side stage is its output formats.
            if stage.is_side:
                invariant_code = code
            fingerprint = Fingerprint(
                stage=name,
                source=source,
                parts=limit_parts(code.parts) | dict.fromkeys(code.reuse_blockers, run) | settings,
                invariants=_invariant_hash(settings, code, invariant_code, run),
                files=self.fingerprinter.named_files(code, plan.params, own_paths),
            )
            fingerprints.append(fingerprint)
        return tuple(fingerprints)

    def _shared_parts(self, plan: JobPlan, hasher: "_SettingsHasher") -> dict[str, str]:
        fields = hasher.fields(plan, ignored=_PLAN_IGNORED)
        parts = {f"the job's {name}": hasher.digest(value) for name, value in fields.items()}
        parts["a shipped file"] = hasher.digest(self.fingerprinter.bundle.files)
        parts["the requirements"] = hasher.digest(self.fingerprinter.bundle.requirements)
        if self._is_portable:
            parts[_FORMAT_PART] = str(_FORMAT)
        return parts | self._dependencies


def _invariant_hash(
    settings: dict[str, str], code: CodeFingerprint, invariant: CodeFingerprint | None, run: str
) -> str:
    """Hash what `ignore_code_changes` does not ignore. `invariant` covers the roles outside _CHANGEABLE_ROLES."""
    combining_parts = [code.parts.get(f"the {role}") for role in _COMBINING_ROLES]
    if invariant is None:
        return digest(settings, combining_parts)
    if invariant.reuse_blockers:
        return digest(settings, combining_parts, invariant.parts, run)
    return digest(settings, combining_parts, invariant.parts)


def _function_roles(stage: Stage, source: int) -> dict[str, object]:
    """Return the functions that a stage's tasks use. A map task uses a built-in reducer, but no reduce function."""
    if stage.is_reduce:
        return {"reduce function": stage.functions.reduce}
    functions = stage.functions.for_source(source)
    return {
        "map function": functions.map,
        "combine function": combiner_of(functions),
        "partition function": functions.partition,
        "kind of reduce function": functions.reduce is not None,
    }


def limit_parts(parts: dict[str, str]) -> dict[str, str]:
    if len(parts) <= _PARTS_MAX:
        return parts
    items = sorted(parts.items())
    return dict(items[:_PARTS_MAX]) | {"the code": digest(items[_PARTS_MAX:])}


class _SettingsHasher(msgspec.Struct, frozen=True):
    """Hashes the values of a plan. If it `is_portable`, it omits defaults and the paths of classes."""

    is_portable: bool

    def digest(self, *values: object) -> str:
        return digest(*without_defaults(values)) if self.is_portable else digest(*values)

    def fields(self, struct: msgspec.Struct, *, ignored: Set[str]) -> dict[str, object]:
        fields = changed_fields(struct) if self.is_portable else asdict(struct)
        ignored = ignored | _IGNORED_SINCE_FORMAT_2 if self.is_portable else ignored
        return {name: value for name, value in fields.items() if name not in ignored}

    def options(self, format: PlannedFormat) -> dict[str, Any]:
        options = describe_format(format)
        if not self.is_portable:
            return options
        _, is_class_path, class_name = options["type"].rpartition(":")
        if is_class_path:
            # It is not built in, so the object itself is compared as code.
            return {"type": class_name}
        # A plan that was stored has only the description of the format.
        compared = {"type", *changed_fields(load_format(format))}
        return {name: value for name, value in options.items() if name in compared}


def _stages_up_to_stored_results(job: JobGraph) -> set[str]:
    """Return the stages that end with an expensive function, and their ancestors. The output affects none of them."""
    names = set[str]()
    for stage in reversed(job.stages):
        if stage.name in names or traits_of(stage.function).stores_results:
            names.update((stage.name, *stage.parents, *stage.broadcasts))
    return names


def _table_parts(plan: JobPlan, stage: StagePlan, hasher: _SettingsHasher) -> dict[str, str]:
    """Describe the table of a merge. Any stage may convert the new rows, and only reduce stages read the table."""
    target = load_format(plan.output.format).target
    parts = {"the schema of the table": hasher.digest(replace(target, merged_version=None))}
    if stage.kind is TaskKind.REDUCE:
        parts["the table"] = hasher.digest(plan.merge_files)
    return parts


def _settings_parts(plan: JobPlan, stage: StagePlan, source: int, hasher: _SettingsHasher) -> dict[str, str]:
    shuffle = stage.shuffle
    fields = hasher.fields(stage, ignored=_STAGE_IGNORED)
    parts = {
        "the place of the stage in the job": hasher.digest(fields),
        "the number of writers": hasher.digest(stage.regroup_writers),
        "the number of reducers": hasher.digest(shuffle.reducers),
        "the partitioning": hasher.digest(shuffle.range_bounds, shuffle.sort_values),
    }

    if stage.reads_splits:
        input_plan = plan.sources[source]
        parts["an option of the input format"] = hasher.digest(hasher.options(input_plan.format))
        options = hasher.fields(input_plan, ignored=_INPUT_IGNORED)
        if not hasher.is_portable and input_plan.errors == "strict":
            options["errors"] = "surrogateescape"  # The default of release 0.1.0.
        parts |= {f"input.{name}": hasher.digest(value) for name, value in options.items()}

    outputs = plan.outputs or {MAIN_OUTPUT: plan.output}
    for name, output in outputs.items():
        if stage.has_results and name in (stage.output, *plan.named_outputs):
            format = hasher.options(output.format)
            # Only the commit uses this version, and other writers change it.
            if hasattr(format.get("target"), "skipped_version"):
                format = format | {"target": replace(format["target"], skipped_version=None)}
            parts[f"an option of output {name}"] = hasher.digest(
                format, output.extension, output.is_printed, bool(plan.outputs), output.schema
            )
    return parts
