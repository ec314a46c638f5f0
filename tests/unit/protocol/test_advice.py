"""Each rule of advice, on a job that triggers it and on one that does not."""

from typing import Any

import pytest
from msgspec.structs import replace

from jobrunner.protocol.advice import Timeline, TimelineAttempt, TimelineLoss, UnevenStage, advise
from jobrunner.protocol.status import FunctionSeconds, HeavyKey, JobSkew, JobStatus, ShownPartition, StageStatus
from jobrunner.protocol.tally import PhaseTotals
from jobrunner.protocol.values import TaskKind
from jobrunner.support.ids import StageName
from tests.support.fakes.job_status import STATUS
from tests.support.masters.stage_graphs import shuffle_from

MAP = StageStatus(StageName("map"), TaskKind.MAP, 8, 8, 0, {"started": 8})
REDUCE = StageStatus(StageName("reduce"), TaskKind.REDUCE, 2, 2, 0, {"started": 2}, edges=shuffle_from(MAP.name))
MAPS = [TimelineAttempt("map", number % 4, 0, 1000, 1000, is_done=True) for number in range(40)]
SLOW = [TimelineAttempt("map", 4, 0, 2500, 1000, is_done=True)] * 5
LONG = [TimelineAttempt("map", 0, 0, 9000)]
REDUCING = Timeline(busy_ms={"map": 1000, "reduce": 2000})
RERUN = {"started": 18, "done": 14, "lost_worker": 3, "lost_input": 1}
LOSS = Timeline(losses=[TimelineLoss(0, "worker 7", "its process ended")])


def job(maps: StageStatus = MAP, reduces: StageStatus = REDUCE, *, fetch_s: float = 0, **fields: Any) -> JobStatus:
    phases = {"map": {"map": PhaseTotals(4, None)}, "reduce": {"network": PhaseTotals(fetch_s, 2_000_000)}}
    return replace(STATUS, error=None, stages=[maps, reduces], phases=phases, **fields)


def skew(largest: int) -> JobSkew:
    partitions = [ShownPartition(1, largest, 9, 0), ShownPartition(0, 100, 1, 0)]
    return JobSkew(100, partitions, [HeavyKey("'the'", 176_067)], "reduce")


def calling(stage: StageStatus, *roles: str) -> StageStatus:
    return replace(stage, functions=tuple(FunctionSeconds(role, "f", 0.0) for role in roles))


def texts(status: JobStatus, timeline: Timeline | None) -> str:
    return "\n".join(map(str, advise(status, timeline)))


IDLE = Timeline(runs=LONG, slots=16, is_split_by_size=True)
ONE_SLOW = {0: 2_500_000, 1: 2_500_000, 2: 125_000}
MANY = replace(MAP, tasks=2000, done=2000, attempts={"started": 2000})
TINY = Timeline(runs=[TimelineAttempt("map", 0, 0, 40, is_done=True)])
PAUSE = Timeline(runs=[*MAPS, TimelineAttempt("map", 0, 42_000, 1000)])


@pytest.mark.parametrize(
    ("status", "timeline", "text"),
    [
        (job(skew=skew(900)), REDUCING, "Partition 1 of reduce has 90% of the data: 900 bytes, while the median"),
        (job(skew=skew(900)), REDUCING, "The key 'the' alone has about 176,067 rows."),
        (job(), Timeline(runs=MAPS + SLOW), "Worker 4 takes 2.5 times as long"),
        (job(), IDLE, "8 map tasks for 16 slots. To use all slots, run it with mappers=16 (--mappers 16)."),
        (job(MANY), TINY, "Half of all tasks take at most 40 ms"),
        (job(replace(MAP, attempts=RERUN)), LOSS, "10 of 20 attempts had to be rerun: worker 7 was lost"),
        (job(), PAUSE, "Nothing ran for 41 s"),
        (job(fetch_s=6), Timeline(), "The network is the limit: tasks waited for 2.0 MB during 60%"),
        (job(fetch_s=6), Timeline(send_rates=ONE_SLOW), "Worker 2 sends at most 1.0 Mbit/s, and the others 20.0."),
        (job(fetch_s=6), Timeline(receive_rates=ONE_SLOW), "jobrunner workers drain 2"),
        (job(fetch_s=6), Timeline(send_rates=ONE_SLOW | {2: 600_000}), "Drop unneeded rows"),
        (job(fetch_s=6), Timeline(send_rates={1: 2_500_000, 2: 125_000}), "Drop unneeded rows"),
    ],
)
def test_problem_gets_its_advice(status: JobStatus, timeline: Timeline, text: str) -> None:
    (advice,) = advise(status, timeline)
    assert text in str(advice)
    assert advise(status, None) == ()


@pytest.mark.parametrize(
    ("status", "timeline"),
    [
        (job(skew=skew(200)), REDUCING),
        (job(skew=skew(900)), Timeline(busy_ms={"map": 30_000, "reduce": 2000})),
        (job(), Timeline(runs=MAPS + SLOW[:4])),
        (job(replace(MAP, reused=5)), Timeline(runs=MAPS + SLOW)),
        (job(), replace(IDLE, slots=15)),
        (job(), replace(IDLE, runs=MAPS)),
        (job(), replace(IDLE, is_split_by_size=False)),
        (job(slots_max=8), IDLE),
        (job(MANY), Timeline(runs=MAPS)),
        (job(replace(MANY, reused=1500)), TINY),
        (job(), LOSS),
        (job(replace(MAP, attempts={"started": 18, "done": 8, "preempted": 5, "exception": 5})), LOSS),
        (job(), replace(PAUSE, is_sample=True)),
        (job(), Timeline(runs=[*PAUSE.runs, TimelineAttempt("map", 1, 0, 42_000)])),
        (job(fetch_s=0.5), Timeline()),
    ],
)
def test_sound_job_gets_no_advice(status: JobStatus, timeline: Timeline) -> None:
    assert advise(status, timeline) == ()


@pytest.mark.parametrize(
    ("before", "after", "remedies"),
    [
        (["map"], ["reduce"], ["combiner"]),
        (["map", "combine"], ["reduce"], []),
        (["map"], [], []),  # A built-in reducer, or a join.
        (["key"], ["map_groups"], ["aggregate()"]),
    ],
)
def test_combiner_is_suggested_only_where_one_can_be_added(
    before: list[str], after: list[str], remedies: list[str]
) -> None:
    status = job(calling(MAP, *before), calling(REDUCE, *after), fetch_s=6, skew=skew(900))
    for advice in advise(status, REDUCING):
        assert [word for word in ("combiner", "aggregate()") if word in advice.remedy] == remedies
    assert len(advise(status, REDUCING)) == 2


@pytest.mark.parametrize(
    ("slowest", "remedy"),
    [
        (FunctionSeconds("map", "lookup", 3.0), "set concurrency"),
        (FunctionSeconds("map", "lookup", 3.0, is_async=True), "raise concurrency"),
        (FunctionSeconds("map", "lookup", 3.0, is_async=True, is_rate_limited=True), "rate_limit"),
        (FunctionSeconds("map", "lookup", 0.1, setup_seconds=2.9), "Move it to setup_slot()"),
        (FunctionSeconds("map", "lookup", 0.1, setup_seconds=2.9, has_slot_setup=True), "once in each slot"),
    ],
)
def test_slowest_function_is_named_first(slowest: FunctionSeconds, remedy: str) -> None:
    status = job(replace(MAP, functions=(FunctionSeconds("filter", "parse", 0.9), slowest)))
    assert texts(status, None).startswith("The slowest function is lookup, in map: 3.0 s, 75% of all task time.")
    assert remedy in texts(status, None)
    assert [advice.kind for advice in advise(status, IDLE)] == ["slow_function", "idle_slots"]


@pytest.mark.parametrize(("install_s", "kind"), [(21, "installation"), (1, "slow_function")])
def test_function_is_not_blamed_for_the_installation(install_s: float, kind: str) -> None:
    status = job(replace(MAP, functions=(FunctionSeconds("map", "f", 30.0),)))
    status.phases["map"]["install"] = PhaseTotals(install_s, None)
    assert [advice.kind for advice in advise(status)] == [kind]


def test_function_with_one_large_task_needs_no_more_slots() -> None:
    functions = (FunctionSeconds("map", "f", 3.0),)
    assert "more slots" in texts(job(reduces=replace(REDUCE, functions=functions), skew=skew(200)), REDUCING)
    assert "more slots" not in texts(job(reduces=replace(REDUCE, functions=functions), skew=skew(900)), REDUCING)
    assert "repartition()" in texts(job(replace(MAP, functions=functions)), Timeline(runs=MAPS + LONG))


@pytest.mark.parametrize(
    ("running_ms", "finished_ms", "idle_slots", "is_advised"),
    [([6000], 1000, 1, True), ([6000, 6000], 0, 6, True), ([6000], 60_000, 7, False), ([6000] * 7, 0, 1, False),
     ([900], 0, 7, False)],
)  # fmt: skip
def test_repartition_is_advised_if_few_tasks_have_most_work_beside_idle_slots(
    running_ms: list[int], finished_ms: int, idle_slots: int, is_advised: bool
) -> None:
    stage = UnevenStage("map", "map(Model) at ocr.py:9", running_ms, idle_slots)
    timeline = Timeline(busy_ms={"map": finished_ms + sum(running_ms)}, uneven_stages=[stage])
    assert ("repartition()" in texts(job(), timeline)) == is_advised
