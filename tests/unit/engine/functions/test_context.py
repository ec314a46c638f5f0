"""`counter()`, `param()` and `task().split` return the correct value or raise a clear error."""

import pickle
from collections.abc import Iterator
from datetime import date
from decimal import Decimal
from enum import StrEnum
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pyarrow as pa
import pytest

from jobrunner import (
    Identity,
    Job,
    NonRetryableError,
    SpecError,
    Step,
    Sum,
    TotalOrder,
    batch,
    counter,
    param,
    task,
    whole_split,
)
from jobrunner.client.submission.preparation import prepare
from jobrunner.client.submission.requests import make_request
from jobrunner.data.formats.bad_records import BadRecords
from jobrunner.engine.functions.context import Task, running
from jobrunner.engine.functions.user_function import prepare_map
from jobrunner.engine.runtime.inputs import SplitInput
from jobrunner.engine.runtime.map_task import MapRunner
from jobrunner.engine.shuffle.map_side.batch_rows import table_pairs
from jobrunner.support.ids import AttemptId, StageName, job_id_from_number
from jobrunner.support.settings.loader import checked_settings
from jobrunner.testing import run_inline

ATTEMPT = AttemptId(job_id_from_number(0), StageName("map"), 0, 0)


def counted(name: Any, amount: Any) -> dict[str, int]:
    """Count in a job that skips bad records, which must not hide misuse of the counter."""
    counters: dict[str, int] = {}
    run_inline(Job(map=lambda line: counter(name).add(amount), on_error="skip"), ["a", "b"], counters=counters)
    return counters


@pytest.mark.parametrize("amount", [0.5, -1.5, np.float32(0.5), np.array(0.5), Decimal("1.000000000000000000001")])
def test_counter_rejects_fraction(amount: Any) -> None:
    with pytest.raises(
        NonRetryableError, match=r"counter 'waited' can only count whole numbers, not .*; count in a smaller unit"
    ):
        counted("waited", amount)


@pytest.mark.parametrize("amount", [1, 1.0, True, np.True_, np.uint8(1), Decimal("1.0"), "1"])
def test_counter_accepts_integer_of_any_type(amount: Any) -> None:
    assert counted("seen", amount) == {"seen": 2}


def test_counter_rejects_fraction_assigned_to_its_value() -> None:
    with pytest.raises(NonRetryableError, match="counter 'waited'"):
        run_inline(Job(map=lambda line: setattr(counter("waited"), "value", 0.5)), ["a"])


@pytest.mark.parametrize("name", [404, None, b"a", ["a"], "K\udcf6ln", "input.records", "input.bad_records"])
def test_counter_rejects_non_string_or_reserved_name(name: Any) -> None:
    with pytest.raises(SpecError, match=r"^counter "):
        counted(name, 1)


@pytest.mark.parametrize("name", [np.str_("input.tea"), StrEnum("Drink", {"TEA": "input.tea"})("input.tea")])
def test_counter_name_of_str_subclass_is_serializable(name: str) -> None:
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(counted(name, 1))) == {"input.tea": 2}


@pytest.mark.parametrize(
    ("given", "default", "expected"),
    [
        ("us,uk", ["de", "fr"], ["us", "uk"]),
        ("us", ("de",), ("us",)),
        ("us, uk", frozenset(), frozenset({"us", "uk"})),
        ("", ["de"], []),
        ("10,20", [1], [10, 20]),
        ("1,2.5", [1, 0.5], [1.0, 2.5]),
        ("host,80", ("localhost", 1), ("host", 80)),
        ("no,yes", [True], [False, True]),
        ('["a,b", null]', [], ["a,b", None]),
        ('{"us": true}', {}, {"us": True}),
        (["us", "uk"], ["de"], ["us", "uk"]),
        ({"us"}, {"de"}, {"us"}),
        ([(0.5, 1)], [(0, 0)], [(0.5, 1)]),
        ({1: None}, {}, {1: None}),
        (date(2024, 2, 29), date.min, date(2024, 2, 29)),
        ("false", np.True_, False),
        (np.array([[1 / 3], [np.inf]]), [], [[1 / 3], [np.inf]]),
        ({"w": np.arange(2), np.int8(1): (np.float32(0.1),)}, {}, {"w": [0, 1], 1: (float(np.float32(0.1)),)}),
        (np.array(1 / 3), 0.0, 1 / 3),
    ],
)
def test_param_is_converted_to_type_of_default(given: Any, default: Any, expected: Any) -> None:
    # No output format can hold a set.
    job = Job(map=lambda line: [(line, pickle.dumps(param("wanted", default)))])
    values = [pickle.loads(data) for _, data in run_inline(job, ["a", "b"], params={"wanted": given}, mappers=1)]
    assert [(type(value), value) for value in values] == [(type(expected), expected)] * 2


@pytest.mark.parametrize(
    ("given", "default"),
    [
        ("1,x", [1]), ("[us,uk]", ["de"]), ("us", {}), ('{"us": 1}', []), ("1,2", [(0, 0)]), ("a,1", ["b", 2]),
        (range(3), ["a"]), ("1,2", np.zeros(2)), ("x", Decimal(1)),
    ],
)  # fmt: skip
def test_param_incompatible_with_default_is_rejected(given: Any, default: Any) -> None:
    job = Job(map=lambda line: [(line, param("wanted", default))], on_error="skip")
    with pytest.raises(SpecError, match="param 'wanted' is"):
        run_inline(job, ["a"], params={"wanted": given})


@pytest.mark.parametrize(
    "given", [b"a", object(), [date.min], pa.array([1]), np.array([1], "datetime64[ns]"), {1: np.nan}, np.ma.ones(2)]
)
def test_param_without_exact_form_is_refused(given: Any) -> None:
    with pytest.raises(SpecError, match="has no exact form"):
        run_inline(Job(map=lambda line: []), ["a"], params={"wanted": given})


def test_param_follows_each_default_within_one_task() -> None:
    with running(Task(ATTEMPT, {"ids": "1,2"}, "/nowhere")):
        assert [param("ids", default) for default in ([0], ["a"], ("a",))] == [[1, 2], ["1", "2"], ("1", "2")]


def test_unread_param_is_reported_with_similar_name(caplog: pytest.LogCaptureFixture) -> None:
    """A parameter counts as read if any task of any step reads it."""
    name = "length"  # With a constant, the submitter would refuse the job.
    first = Step(map=lambda line: [(line, param(name, 5) + (param("rare", 0) if line == "a" else 0))])
    job = Job(steps=[first, Step(map=lambda pair: [pair], reduce=lambda key, values: [(key, param("late"))])])
    counters: dict[str, int] = {}
    run_inline(job, ["a", "b"], params={"lenght": 3, "rare": 1, "late": 1}, counters=counters)
    assert caplog.messages == [
        "param 'lenght' had no effect, because no function of the job read it; did you mean 'length'?"
    ]
    assert counters == {}


def test_dict_of_params_counts_as_reading_all(caplog: pytest.LogCaptureFixture) -> None:
    assert run_inline(Job(map=lambda line: task().params.items()), ["a"], params={"n": 1}) == [("n", "1")]
    assert not caplog.messages


def file_name() -> str:
    split = task().split
    assert split is not None
    return Path(split.path).name


class InSetup:
    def setup(self) -> None:
        self.name = file_name()

    def __call__(self, line: str) -> Any:
        yield self.name, 1


class InClose:
    count = 0

    def __call__(self, line: str) -> None:
        self.count += 1

    def close(self) -> Any:
        yield file_name(), self.count


@batch
class InCloseOfBatch:
    count = 0

    def __call__(self, lines: Any) -> None:
        self.count += len(lines)

    def close(self) -> Any:
        return pa.table({"key": [file_name()], "value": [self.count]})


@whole_split
def before_records(lines: Iterator[str]) -> Any:
    yield file_name(), len(list(lines))


@whole_split
def after_records(lines: Iterator[str]) -> Any:
    count = len(list(lines))
    yield file_name(), count


@whole_split
def with_records(lines: Iterator[str]) -> Any:
    return ((file_name(), 1) for _ in lines)


ONCE_A_TASK = [InSetup, InClose, InCloseOfBatch, before_records, after_records]
LINES_BY_FILE = {"a.txt": 2, "b.txt": 2, "c.txt": 2}


def planned(directory: Path, job: Job, settings: dict[str, object]) -> Any:
    for name in LINES_BY_FILE:
        (directory / name).write_text("one\ntwo\n")
    request = make_request(job, input=directory / "*.txt", output=directory / "out", reducers=3)
    return prepare(request, checked_settings(settings), slots=lambda: 1).plan


def lines_by_file(directory: Path, function: Any, settings: dict[str, object]) -> dict[str, int]:
    job, totals = Job(map=function, reduce=Sum()), dict[str, int]()
    plan = planned(directory, job, settings)
    for number in range(len(plan.splits)):
        with running(Task(ATTEMPT, {}, "/nowhere")) as current:
            split = SplitInput(plan, plan.split(number), current, BadRecords(plan.input))
            runner = MapRunner(split, prepare_map(job._graph.stages[0].functions), current)
            pairs = runner.results()
            if runner.gives == "tables":
                pairs = (pair for table in pairs for pair in table_pairs(table))
            for name, count in pairs:
                totals[name] = totals.get(name, 0) + count
    return totals


@pytest.mark.parametrize("function", ONCE_A_TASK)
def test_file_name_in_multi_file_task_raises_with_working_fix(tmp_path: Path, function: Any) -> None:
    with pytest.raises(NonRetryableError, match=r"reads 3 files.*input\.split_files_max=1"):
        lines_by_file(tmp_path, function, {})
    assert lines_by_file(tmp_path, function, {"input.split_files_max": 1}) == LINES_BY_FILE


@pytest.mark.parametrize("function", [with_records, lambda line: [(file_name(), 1)]])
def test_file_name_of_each_record_is_available_in_multi_file_task(tmp_path: Path, function: Any) -> None:
    assert lines_by_file(tmp_path, function, {}) == LINES_BY_FILE


def test_total_order_sampling_provides_file_names(tmp_path: Path) -> None:
    job = Job(map=with_records, reduce=Identity(), partition=TotalOrder())
    assert [bound[1:] for bound in planned(tmp_path, job, {}).stages[0].shuffle.range_bounds] == [b"b.txt", b"c.txt"]


def test_inline_run_has_split_in_first_map_only() -> None:
    job = Job(steps=[Step(map=InSetup, reduce=Sum()), Step(map=lambda pair: [(pair, task().split)])])
    assert run_inline(job, ["a", "b"]) == [(("<records>", 2), None)]


def test_param_given_as_none_is_unset() -> None:
    job = Job(map=lambda line: [(line, param("day", "today"))])
    assert run_inline(job, ["a"], params={"day": None}) == [("a", "today")]


@pytest.mark.parametrize("given", [False, True, np.False_])
def test_bool_from_python_stays_a_bool(given: Any) -> None:
    def read(line: str) -> Iterator[tuple[str, Any]]:
        yield line, [param("loud"), param("loud", None), param("loud", ""), param("loud", True), task().params["loud"]]

    [(_, values)] = run_inline(Job(map=read), ["a"], params={"loud": given})
    assert [value is bool(given) for value in values] == [True] * 5


def test_none_from_python_leaves_a_parameter_unset() -> None:
    job = Job(map=lambda line: [(param("prefix", None), param("prefix", 3))])
    assert run_inline(job, ["a"], params={"prefix": None}) == [(None, 3)]
    with pytest.raises(SpecError, match="'prefix' is not set"):
        run_inline(Job(map=lambda line: [(line, param("prefix"))]), ["a"], params={"prefix": None})
