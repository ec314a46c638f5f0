"""Tests for building a job's trace from pages of task columns."""

import json
from array import array
from typing import Any

from jobrunner.master.notifications.traces import SLOWEST, TraceBuilder
from jobrunner.protocol.status import Columns, TaskColumns
from jobrunner.support.ids import StageName, job_number, stage_span, traceparent
from jobrunner.support.system.clock import rfc3339
from tests.support.fakes.job_status import STATUS
from tests.support.masters.fake_cluster import JOB

MAP = StageName("map")


def columns(offset: int, state: bytes, began: list[int], ran: list[int]) -> TaskColumns:
    numbers = [array(kind, values).tobytes() for kind, values in (("I", began), ("I", ran), ("H", [3] * len(ran)))]
    return TaskColumns(MAP, offset, 1_000, rfc3339(10_000), Columns(state, *numbers, read_kib=b"", written_kib=b""))


def spans(builder: TraceBuilder) -> dict[str, Any]:
    sent = json.loads(builder.trace(STATUS, 20_000, []))
    return {span["name"]: span for span in sent["resourceSpans"][0]["scopeSpans"][0]["spans"]}


def test_trace_has_slowest_attempts_and_stage_times_across_pages() -> None:
    builder = TraceBuilder()
    builder.add(columns(0, bytes([2] * 300), list(range(100, 400)), list(range(300))))
    builder.add(columns(300, bytes([2, 0, 2, 1]), [50, 0, 60, 70], [1, 0, 5_000, 0]))
    builder.add(columns(304, bytes([0, 1]), [0, 5], [0, 0]))
    found = spans(builder)
    attempts = {name for name in found if name.startswith("map/")}
    assert attempts == {"map/302", *(f"map/{number}" for number in range(300 - SLOWEST + 1, 300))}
    stage = found["map"]
    assert (stage["startTimeUnixNano"], stage["endTimeUnixNano"]) == ("10050000000", "15060000000")
    assert found["words"]["status"]["code"] == 2
    assert len({span["spanId"] for span in found.values()}) == len(found)


def test_user_spans_join_trace_under_their_stage() -> None:
    assert traceparent(JOB, MAP) == f"00-{job_number(JOB):032x}-{stage_span(MAP):016x}-01"
    assert job_number(JOB) == 7
