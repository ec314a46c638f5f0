"""Schema unification across the independently written tables of an output."""

from typing import Any

import msgspec
import pytest

from jobrunner.master.state.commands import LEVEL
from jobrunner.master.state.snapshot import decode_state, encode_state
from jobrunner.master.views.winners import winners
from jobrunner.protocol.client import JobState
from jobrunner.protocol.values import OutputFile
from jobrunner.protocol.worker import OutputResult, Start, Verdict
from jobrunner.support.ids import SessionId
from jobrunner.support.spec.column_types import merge_schemas, merge_types
from tests.support.masters.fake_cluster import JOB, REDUCE, FakeCluster

INT, FLOAT, NONE = '["str","int"]', '["str","float"]', '["null","null"]'


class Tables(FakeCluster):
    """A cluster whose reduces each write a table with the narrowest types for their own values."""

    def __init__(self, own: list[str], level: int = LEVEL) -> None:
        super().__init__(level=level)
        self.own = own
        self.sealed: list[tuple[int, str]] = []  # Partition and schema, in seal order.

    def finish(self, session: SessionId, start: Start, digest: int | None = None) -> Verdict:
        if start.attempt.stage != REDUCE:
            return super().finish(session, start, digest)
        self.held[session].pop(start.token, None)
        return self.report(session, self.table(start))

    def table(self, start: Start, schema: str = "") -> OutputResult:
        partition = start.attempt.partition
        schema = schema or merge_schemas(start.schema, self.own[partition]) or self.own[partition]
        self.sealed.append((partition, schema))
        file = OutputFile("main", f"part-{partition}", 1, 1, "crc32:0", schema=schema)
        input_digest = next(iter(self.state.jobs[JOB].stages.values())).digest_sum
        return OutputResult(start.attempt, start.token, [file], input_digest, {"r": 1})


def run(own: list[str], slots: int, level: int = LEVEL) -> Tables:
    cluster = Tables(own, level)
    cluster.register(1, slots)
    cluster.submit(reduces=len(own))
    cluster.run()
    return cluster


@pytest.mark.parametrize("slots", [1, 4])
@pytest.mark.parametrize("own", [[NONE, INT, FLOAT], [FLOAT, NONE, INT], [INT, INT, INT], ["", "", ""]])
def test_narrower_tables_are_rewritten_before_publication(own: list[str], slots: int) -> None:
    """Readers apply one part's schema to all parts, so mismatched parts would be unreadable or lose precision."""
    cluster = run(own, slots)
    job = cluster.state.jobs[JOB]
    assert job.state is JobState.COMMITTED and job.tally.counters == {"m": 2, "r": 3}
    found = {file.schema for winner in winners(cluster.state, JOB, 0).winners for file in winner.files}
    assert found == {FLOAT if FLOAT in own else own[1]}
    assert len(cluster.sealed) == 3 + sum(schema not in found for _, schema in cluster.sealed)


def test_late_report_of_rewritten_table_does_not_win() -> None:
    """The agent retries a report until it is acknowledged, so a duplicate can arrive after the table is reopened."""
    cluster = Tables([INT, FLOAT])
    session = cluster.register(1, 4)
    cluster.submit(reduces=2)
    for stage in ("setup", "map"):
        cluster.run_stage(stage)
    first, second = [
        start for _, start in sorted(cluster.running("reduce"), key=lambda each: each[1].attempt.partition)
    ]
    assert cluster.report(session, cluster.table(first, INT)) is Verdict.WON
    assert cluster.report(session, cluster.table(second, FLOAT)) is Verdict.WON
    cluster.held[session].clear()
    cluster.tick()
    assert cluster.state.jobs[JOB].stages[REDUCE].done == 1
    assert cluster.report(session, cluster.table(first, INT)) is Verdict.GONE
    cluster.state = decode_state(encode_state(cluster.state))
    cluster.run()
    assert cluster.state.jobs[JOB].state is JobState.COMMITTED and cluster.state.jobs[JOB].tally.counters["r"] == 2


def test_incompatible_schemas_fail_job_with_explanation() -> None:
    """A column cannot be numeric in one part and a string in another."""
    cluster = run([INT, '["str","str"]'], 1)
    error = cluster.state.jobs[JOB].error
    assert cluster.state.jobs[JOB].state is JobState.FAILED and error is not None
    assert 'types ["str","str"], other parts ["str","int"]' in error.message


@pytest.mark.parametrize(
    ("types", "merged"),
    [
        (["null", "int"], "int"), (["int", "uint"], "bigint"), (["int", "float"], "float"), (["int", "bool"], None),
        (["decimal 18", "int"], "decimal 18"), (["decimal 18", "decimal 30"], "decimal 30"),
        (["decimal 12", "decimal 30"], None), (["decimal 18", "float"], None), (["date", "datetime"], None),
        (["datetime UTC", "datetime Asia/Tokyo"], "datetime UTC"), (["datetime", "datetime UTC"], None),
        ([["tuple", "str", "null"], ["tuple", "str", "int"]], ["tuple", "str", "int"]),
        ([["tuple", "int"], ["tuple", "int", "float"]], ["list", "float"]), ([["tuple", "int"], "int"], None),
        ([{"a": "int"}, {"b": "str"}], {"a": "int", "b": "str"}), ([{"a": "int"}, {"a": "str"}], None),
    ],
)  # fmt: skip
def test_merged_type_covers_both_inputs(types: list[Any], merged: Any) -> None:
    """The result must not depend on the order in which parts arrive."""
    assert merge_types(types) == merge_types(types[::-1]) == merged
    assert merge_types([*types, "null"]) == merged
    assert msgspec.json.decode(msgspec.json.encode(merged)) == merged


def test_conflict_between_rows_of_two_tasks_names_the_field() -> None:
    error = run(['{"a":"int","b":"int"}', '{"a":"int","b":"str"}'], slots=4).state.jobs[JOB].error
    assert error is not None and "field 'b'" in error.message


def test_lists_of_different_fixed_sizes_merge_only_from_level_3() -> None:
    own = [f'{{"tokens":"arrow fixed_size_list<item: int32>[{size}] DATA"}}' for size in (2, 3)]
    assert run(own, slots=2).state.jobs[JOB].schemas == {"main": '{"tokens":["list","int32"]}'}
    assert "[2] and of type fixed_size_list<item: int32>[3]" in run(own, slots=2, level=2).state.jobs[JOB].error.message
