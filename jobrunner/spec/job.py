"""JobSpec, the description of a job without its functions, and its validation.

JobSpec is a msgspec struct, because validating it with pydantic would noticeably slow down tiny jobs.
"""

import re
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from jobrunner.errors import SpecError
from jobrunner.ids import JobId, parse_job_id
from jobrunner.spec.params import Params
from jobrunner.spec.plan_values import IfExists, PlannedFormat
from jobrunner.spec.wording import nearest, shown_value

REDUCERS_MAX = 1_000_000

_ALLOWED = {
    "job": "j- and 26 characters, or a uuid",
    "name": "text of 1 to 200 characters without control characters",
    "inputs": "at least one file, glob, directory or URL",
    "output": "a path or URL of a directory",
    "reducers": f"an integer from 1 to {REDUCERS_MAX} (with a reduce; a map-only job has none)",
    "if_exists": "error, replace or replace-all",
    "params": "names and values as strings",
    "on_error": "fail, skip or keep",
    "stages": "at least one",
    "more_inputs": "files and their format",
    "named_outputs": "names and their formats",
    "is_printed": "true or false",
}
_LIST_INDEX = re.compile(r"`\$\[(\d+)\]`")  # The index of an invalid list element in a msgspec error.


class StageNode(msgspec.Struct, frozen=True):
    """A stage of a job before planning, when the numbers of tasks are not known yet."""

    name: str
    step: int  # Index of the step that has its functions. A reduce stage shares the step of its first parent.
    is_reduce: bool = False
    parents: tuple[str, ...] = ()  # Shuffle edges for a reduce stage, and one-to-one edges for a map stage.
    broadcasts: tuple[str, ...] = ()
    first_source: int = 0  # A stage without parents reads the job's inputs from this one up to the next such stage's.
    tasks: int = 0  # Of a reduce stage. 0 means the job's number of reducers.
    sort_values: bool = False
    has_builtin_reducer: bool = False  # Its partial results can be folded, so skewed partitions can be split.
    has_partitioner: bool = False  # Of a reduce stage: a function or TotalOrder() assigns the keys to its tasks.
    output: str = ""  # The output that it writes, or "" if other stages read it.
    output_format: PlannedFormat = None  # None means the job's output format.
    label: str = ""  # The user's functions that it runs, for display.


class InputSpec(msgspec.Struct, frozen=True):
    """Files that share a format and a map function."""

    urls: tuple[str, ...]
    format: PlannedFormat


class JobSpec(msgspec.Struct, frozen=True, kw_only=True):
    """A job's stages, inputs and output. Create it with `job_spec`, which validates all fields except formats."""

    job: JobId
    name: Annotated[str, Meta(min_length=1, max_length=200, pattern=r"^[^\x00-\x1f\x7f]*\Z")]
    inputs: Annotated[tuple[Annotated[str, Meta(min_length=1)], ...], Meta(min_length=1)]
    output: Annotated[str, Meta(min_length=1)]
    reducers: Annotated[int, Meta(ge=0, le=REDUCERS_MAX)]  # For each step with a reduce; 0 if no step has one.
    if_exists: IfExists = "error"
    params: Params = {}
    stages: Annotated[tuple[StageNode, ...], Meta(min_length=1)]  # In topological order.
    input_format: PlannedFormat = "text"
    more_inputs: tuple[InputSpec, ...] = ()  # Read after `inputs`.
    limit: int = 0  # Records to read of each input. 0: all.
    on_error: Literal["fail", "skip", "keep"] = "fail"  # Policy for records on which the map function raises.
    output_format: PlannedFormat = "text"
    named_outputs: dict[str, PlannedFormat] = {}  # The outputs that functions write with `named_output`.
    is_printed: bool = False  # See OutputPlan.

    @property
    def sources(self) -> tuple[InputSpec, ...]:
        """All inputs."""
        return (InputSpec(self.inputs, self.input_format), *self.more_inputs)

    @property
    def has_reduce(self) -> bool:
        return any(stage.is_reduce for stage in self.stages)


def job_spec(values: dict[str, object]) -> JobSpec:
    """Validate `values` and build a JobSpec.

    Raises SpecError with one line that lists each invalid key, its value and the allowed values.
    """
    known: dict[str, Any] = {}
    wrong = [
        f"{key}: no such key{nearest(key, JobSpec.__struct_fields__)}"
        for key in values
        if key not in JobSpec.__struct_fields__
    ]
    for field in msgspec.structs.fields(JobSpec):
        if field.name in values:
            try:
                known[field.name] = _read(field, values[field.name])
            except SpecError as error:
                wrong.append(str(error))
        elif field.required:
            wrong.append(f"{field.name}: not given, allowed: {_ALLOWED[field.name]}")
    if wrong:
        raise SpecError("; ".join(wrong))
    spec = JobSpec(**known)
    if spec.has_reduce and not spec.reducers:
        raise SpecError("reducers: found 0, allowed: at least 1, because the job has a reduce function")
    if spec.reducers and not spec.has_reduce:
        raise SpecError(f"reducers: found {spec.reducers}, allowed: none, because the job has no reduce function")
    return spec


def _read(field: msgspec.structs.FieldInfo, value: Any) -> Any:
    """Convert the value of one field. Raises SpecError."""
    if field.name == "job":
        return _job_id(value)
    try:
        return msgspec.convert(value, field.type)
    except msgspec.ValidationError as error:
        name, index = field.name, _LIST_INDEX.search(str(error))
        if index is not None:
            name, value = f"{name}.{index[1]}", value[int(index[1])]
        raise SpecError(f"{name}: found {shown_value(value)}, allowed: {_ALLOWED[field.name]}") from error


def _job_id(value: str) -> JobId:
    try:
        return parse_job_id(value)
    except ValueError as error:
        raise SpecError(f"job: {error}") from error
