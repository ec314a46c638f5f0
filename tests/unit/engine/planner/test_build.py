"""Building a plan and a SubmitJob from a request and a listing."""

import msgspec
import pytest

from jobrunner import Job, Step
from jobrunner.client.submission.requests import make_request
from jobrunner.data.formats.registry import load_format
from jobrunner.engine.planner.build import BuiltJob, ShippedCode, ShuffleParameters, build_job, build_plan
from jobrunner.engine.planner.plan import blob_hash, decode_plan
from jobrunner.protocol.client import StageSpec
from jobrunner.protocol.values import TaskKind
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import job_id_from_number
from jobrunner.support.settings.loader import load_settings
from jobrunner.support.settings.structs import AttemptSection, InputSection, LimitsSection, Settings, ShuffleSection
from jobrunner.support.spec.plan_values import InputFile, OutputTarget
from tests.support.inline.splits import division_of
from tests.support.masters.stage_graphs import one_to_one_from, shuffle_from

FIXED = Settings(input=InputSection(split_bytes=100), shuffle=ShuffleSection(coalesce_bytes=0))


def built(
    *,
    reducers: int = 2,
    code: bytes = b"code",
    sizes: tuple[int, ...] = (250, 0),
    settings: Settings | None = None,
    steps: tuple[Step, ...] = (),
) -> BuiltJob:
    job = Job(steps=steps or [Step(map=len, reduce=max if reducers else None)], name="n")
    params = {"b": "2", "a": "1"}
    request = make_request(job, input="in", output="out", params=params, user="u")
    request = msgspec.structs.replace(request, job=job_id_from_number(9))
    files = [InputFile(f"file:///in/{index}", size, 1) for index, size in enumerate(sizes)]
    settings = settings or Settings(input=InputSection(split_bytes=100))
    division = division_of(files, settings.input)
    plan = build_plan(
        request, settings, OutputTarget("/data/out"), division, ShippedCode(code), ShuffleParameters(reducers)
    )
    return build_job(request, settings, plan, ShippedCode(code), shown_sources=(), submitted_ms=5)


def test_stages_are_named_map_and_reduce() -> None:
    """These names appear in task ids in logs, event histories and paths."""
    assert built(settings=FIXED).submit.stages == [
        StageSpec("map", TaskKind.MAP, 3, final=False),
        StageSpec("reduce", TaskKind.REDUCE, 2, final=True, edges=shuffle_from("map")),
    ]


def test_map_only_job_seals_one_part_per_map() -> None:
    """The maps write the final output; a reduce stage with zero tasks would never complete."""
    job = built(reducers=0)
    assert job.submit.stages == [StageSpec("map", TaskKind.MAP, 3, final=True)]
    assert job.plan.stages[0].shuffle.reducers == 0


def test_steps_are_chained_and_last_one_is_final() -> None:
    """Each map of a later step reads the output of one upstream task, so the task counts must match."""
    both, only_map = Step(map=len, reduce=max), Step(map=len)
    job = built(steps=(only_map, both, Step(map=len, reduce=max, sort_values=True), only_map), settings=FIXED)
    assert job.submit.stages == [
        StageSpec("1-map", TaskKind.MAP, 3, final=False),
        StageSpec("2-map", TaskKind.MAP, 3, final=False, edges=one_to_one_from("1-map")),
        StageSpec("2-reduce", TaskKind.REDUCE, 2, final=False, edges=shuffle_from("2-map")),
        StageSpec("3-map", TaskKind.MAP, 2, final=False, edges=one_to_one_from("2-reduce")),
        StageSpec("3-reduce", TaskKind.REDUCE, 2, final=False, edges=shuffle_from("3-map")),
        StageSpec("4-map", TaskKind.MAP, 2, final=True, edges=one_to_one_from("3-reduce")),
    ]
    shuffles = [stage.shuffle for stage in job.plan.stages if stage.kind is TaskKind.MAP]
    assert [shuffle.reducers for shuffle in shuffles] == [1, 2, 2, 0]
    assert [shuffle.sort_values for shuffle in shuffles] == [False, False, True, False]


def test_blobs_match_hashes_in_submit() -> None:
    """Workers fetch the plan and the code by these hashes."""
    job = built()
    assert decode_plan(job.blobs[job.submit.plan]).with_formats(lambda _, format: load_format(format)) == job.plan
    assert job.blobs[job.submit.code] == b"code"
    assert all(blob_hash(data) == name for name, data in job.blobs.items())
    assert (job.submit.output, job.plan.output.url, job.plan.output.extension) == ("/data/out", "/data/out", ".txt")


def test_same_arguments_produce_same_plan() -> None:
    """A different plan would have a different hash, so a resubmission would not match the original job."""
    assert built() == built()
    assert list(built().plan.params) == ["a", "b"]


def test_empty_input_produces_one_map_without_byte_ranges() -> None:
    """The job must succeed with empty parts."""
    job = built(sizes=())
    assert list(job.plan.splits) == [[]] and job.submit.stages[0].tasks == 1


def test_log_holds_limited_code_and_only_short_plans() -> None:
    """The limit protects the masters, which keep these blobs in memory and in the log."""
    with pytest.raises(SpecError, match=r"code has .* but limits.job_bytes_max is .*raise that setting"):
        built(code=b"x" * 5_000_000)
    small = msgspec.structs.replace(Settings(), limits=LimitsSection(job_bytes_max=65_536))
    submit = built(sizes=range(1, 30_000), settings=small).submit
    assert [large.hash for large in submit.large_blobs] == [submit.plan] and submit.blobs == (submit.code,)
    assert submit.large_blobs[0].bytes > 65_536 and not built().submit.large_blobs


def test_too_many_tasks_are_rejected_naming_setting() -> None:
    """A split_bytes of 1 on a large file would exhaust the masters' memory."""
    settings = Settings(input=InputSection(split_bytes=1), limits=LimitsSection(tasks_max=10))
    with pytest.raises(SpecError, match=r"input.split_bytes = .*250"):
        built(settings=settings)
    with pytest.raises(SpecError, match=r"reducers= asks for 11 .* at most 10"):
        built(reducers=11, sizes=(), settings=settings)


@pytest.mark.parametrize(
    ("attempt_bytes", "buffer_bytes"), [(0, 64 << 20), (4 << 30, 64 << 20), (256 << 20, 24 << 20), (1 << 20, 65_536)]
)
def test_buffers_fit_in_attempt_memory(attempt_bytes: int, buffer_bytes: int) -> None:
    """With default buffers, any attempt would exceed a small memory limit."""
    plan = built(settings=Settings(attempt=AttemptSection(memory_bytes=attempt_bytes))).plan
    assert plan.stages[0].shuffle.buffer_bytes_max == buffer_bytes
    assert plan.stages[0].shuffle.fetch_bytes_max == min(buffer_bytes, 48 << 20)


def test_tasks_receive_whole_settings_sections() -> None:
    """A new setting reaches tasks without a change to the planner."""
    sets = ["attempt.failures_max=9", "input.errors=strict", "output.retry_ms=7", "storage.config_dir=/c"]
    settings = load_settings(sets=[*sets, "shuffle.compression=zstd", "shuffle.coalesce_bytes=5"], environ={})
    job = built(settings=settings)
    plan = decode_plan(job.blobs[job.submit.plan])
    parts = plan.attempt, plan.input, plan.output_settings, plan.stages[0].shuffle, plan.storage
    sections = settings.attempt, settings.input, settings.output, settings.shuffle, settings.storage
    for section, part in zip(sections, parts, strict=True):
        assert msgspec.structs.asdict(section).items() <= msgspec.structs.asdict(part).items()
