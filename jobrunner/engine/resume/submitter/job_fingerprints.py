"""The fingerprints of a job's stages, from their code (`stage_fingerprint.py`) and from the settings in the plan.

A fingerprint consists of *parts*: named hashes of the code and settings that determine a stage's output.

A fingerprint omits our own options while they have their defaults, and the modules of our own classes. It therefore
survives a release that adds an option or moves code.
"""

import os
from collections.abc import Set
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

from jobrunner.data.formats.registry import describe_format, load_format
from jobrunner.engine.functions.pickling import memo_class_count
from jobrunner.engine.functions.traits import traits_of
from jobrunner.engine.functions.user_function import combiner_of
from jobrunner.engine.graph.stages import JobGraph, Stage
from jobrunner.engine.planner.plan import Fingerprint, JobPlan, ResumePlan, StagePlan
from jobrunner.engine.program.reach import Reach
from jobrunner.engine.program.stage_reach import function_ids
from jobrunner.engine.resume import upgrades
from jobrunner.engine.resume.records import digest
from jobrunner.engine.resume.submitter.stage_fingerprint import CodeFingerprint, JobFingerprinter
from jobrunner.engine.shipping.bundle import open_code
from jobrunner.engine.shipping.variables import resolve_env
from jobrunner.protocol.secret_masking import credentials_in
from jobrunner.protocol.values import MAIN_OUTPUT, TaskKind
from jobrunner.support.encoding.defaults import changed_fields, without_defaults
from jobrunner.support.ids import StageName
from jobrunner.support.spec.plan_values import PlannedFormat

# Only a resumed run needs the module.
if TYPE_CHECKING:
    from jobrunner.engine.resume.matching import History

_PARTS_MAX = 200  # Further parts of a fingerprint share one hash.

# Output of old and new code is compatible only if both partition, combine and encode records alike. Therefore
# `ignore_code_changes` ignores only the map and reduce functions, and the helpers that a combine function calls.
_COMBINING_ROLES = ("combine function", "kind of reduce function")
_CHANGEABLE_ROLES = {"map function", "reduce function", *_COMBINING_ROLES}

# These fields do not affect a task's output, or are covered elsewhere. Any other field is part of the fingerprint.
# The stages that `given_reducers` affects differ in other fields.
_PLAN_IGNORED = {
    "job", "name", "code", "params", "splits", "stages", "sources", "inputs", "input_paths", "seeds", "output",
    "outputs", "output_settings", "attempt", "storage", "large_blobs", "resume", "merge_files",
    "has_requirements", "has_timeouts", "library_key", "code_bytes",
    "listing", "own_split", "executes_locally", "given_mappers", "given_reducers",
}  # fmt: skip
# So do those with named outputs. The only other side partition is that of `on_error="keep"`, which is empty unless a
# call has failed.
_STAGE_IGNORED = {
    "resources", "name", "tasks", "locations", "first_split", "shuffle", "first_partition",
    "first_part", "balancing", "regroup_writers", "is_expensive", "side_partitions",
}  # fmt: skip
_INPUT_IGNORED = {
    "format", "split_bytes", "split_files_max", "directory_checks", "bad_records", "bad_records_max",
    "on_error", "retries", "timeout_s", "max_error_rate", "consecutive_failures_max",
}  # fmt: skip


class JobCodeFingerprints:
    """The fingerprints of a job's code, by stage and input. A stage that reads no files has input 0."""

    def __init__(self, job: JobGraph, snapshot: Reach, code: bytes) -> None:
        self.job = job
        self.env = resolve_env(job.env)
        self.fingerprinter = JobFingerprinter(snapshot, open_code(code), credentials_in(os.environ, self.env))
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
        stages = self.job.stages
        return {policy.name: digest(policy) for stage in stages for policy in traits_of(stage.function).policies}

    def _fingerprints(self, plan: JobPlan, run: str) -> tuple[Fingerprint, ...]:
        """Return a fingerprint for each stage and input. Code that cannot be compared matches only within this run."""
        shared = self._shared_parts(plan)
        codes = self.stages | {(stage.name, 0): self._side_stage for stage in plan.stages if stage.is_side}
        before_stored = _stages_up_to_stored_results(self.job)
        own_paths = {plan.output.url, *(file.url for file in plan.inputs)}
        # A cache changes with every answer, which must not look like a change to a directory that the code names.
        own_paths.update(url for stage in self.job.stages for url in traits_of(stage.function).cache_directories)
        fingerprints: list[Fingerprint] = []
        for (name, source), code in codes.items():
            stage = plan.stage(StageName(name))
            settings = shared | _settings_parts(plan, stage, source)
            if self.job.load and plan.merge_files and name not in before_stored:
                is_reduce = stage.kind is TaskKind.REDUCE
                parts = self.job.load.fingerprint_parts(plan.output.format, plan.merge_files, is_reduce=is_reduce)
                settings |= {description: _settings_digest(value) for description, value in parts.items()}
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

    def _shared_parts(self, plan: JobPlan) -> dict[str, str]:
        fields = _compared_fields(plan, ignored=_PLAN_IGNORED)
        parts = {f"the job's {name}": _settings_digest(value) for name, value in fields.items()}
        parts["a shipped file"] = _settings_digest(self.fingerprinter.bundle.files)
        parts["the requirements"] = _settings_digest(self.fingerprinter.bundle.requirements)
        parts[upgrades.FINGERPRINT_FORMAT] = str(upgrades.FINGERPRINT_VERSION)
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


def _settings_digest(*values: object) -> str:
    """Hash values of a plan, without the fields that have their defaults."""
    return digest(*without_defaults(values))


def _compared_fields(struct: msgspec.Struct, *, ignored: Set[str]) -> dict[str, object]:
    return {name: value for name, value in changed_fields(struct).items() if name not in ignored}


def _compared_options(format: PlannedFormat) -> dict[str, Any]:
    options = describe_format(format)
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


def _settings_parts(plan: JobPlan, stage: StagePlan, source: int) -> dict[str, str]:
    shuffle = stage.shuffle
    fields = _compared_fields(stage, ignored=_STAGE_IGNORED)
    parts = {
        "the place of the stage in the job": _settings_digest(fields),
        "the number of writers": _settings_digest(stage.regroup_writers),
        "the number of reducers": _settings_digest(shuffle.reducers),
        "the partitioning": _settings_digest(shuffle.range_bounds, shuffle.sort_values),
    }

    if stage.reads_splits:
        input_plan = plan.sources[source]
        parts["an option of the input format"] = _settings_digest(_compared_options(input_plan.format))
        options = _compared_fields(input_plan, ignored=_INPUT_IGNORED)
        parts |= {f"input.{name}": _settings_digest(value) for name, value in options.items()}

    outputs = plan.outputs or {MAIN_OUTPUT: plan.output}
    for name, output in outputs.items():
        if stage.has_results and name in (stage.output, *plan.named_outputs):
            format = _compared_options(output.format)
            # Only the commit uses this version, and other writers change it.
            if hasattr(format.get("target"), "skipped_version"):
                format = format | {"target": replace(format["target"], skipped_version=None)}
            parts[f"an option of output {name}"] = _settings_digest(
                format, output.extension, output.is_printed, bool(plan.outputs), output.schema
            )
    return parts
