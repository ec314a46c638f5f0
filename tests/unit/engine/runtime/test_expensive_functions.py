"""Async map functions and `setup_slot()`, run in this process."""

import asyncio
import random
import threading
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner import Count, Job, SpecError, Step, Sum, TotalOrder, batch, counter, param, whole_split
from jobrunner.engine.functions.user_function import BadResult
from jobrunner.engine.resume.submitter.job_fingerprints import JobCodeFingerprints
from jobrunner.engine.runtime.async_calls import ITEMS_MAX, WINDOW_FACTOR
from jobrunner.engine.runtime.user_code import original_error
from jobrunner.engine.shipping.packing.pickling import pack_job, snapshot_of
from jobrunner.testing import run_inline

NUMBERS = list(range(40))
SQUARES = [(number, number**2) for number in NUMBERS]


async def pause(number: int) -> None:
    # Later calls often finish first.
    for _ in range(number * 7 % 11):
        await asyncio.sleep(0)


async def until(condition: Callable[[], bool]) -> None:
    """Wait for a condition, and then long enough for the other calls to overshoot it if nothing held them."""
    async with asyncio.timeout(60):
        while not condition():
            await asyncio.sleep(0.001)
    await asyncio.sleep(0.02)


async def returns(number: int, power: int = 2) -> Any:
    await pause(number)
    return [(number, number**power)]


async def yields(number: int) -> Any:
    await pause(number)
    yield number, number**2


class Returns:
    async def __call__(self, number: int) -> Any:
        return await returns(number)


class Yields:
    async def __call__(self, number: int) -> Any:
        yield (await returns(number))[0]


@whole_split
async def whole(numbers: Any) -> Any:
    for number in numbers:
        yield (await returns(number))[0]


@pytest.mark.parametrize("function", [returns, yields, Returns, Yields, Yields(), partial(returns, power=2), whole])
def test_async_results_keep_input_order(function: Any) -> None:
    assert run_inline(Job(map=function), NUMBERS) == SQUARES


def test_later_step_and_batch_function_may_be_async() -> None:
    async def forward(pair: Any) -> Any:
        await pause(pair[0])
        yield pair

    @batch
    async def doubled(table: Any) -> Any:
        return pa.table({"key": table["key"], "value": [2 * value for value in table["value"].to_pylist()]})

    job = Job(steps=[Step(map=yields), Step(map=forward, concurrency=3), Step(map=doubled, reduce=Sum())])
    assert run_inline(job, NUMBERS) == [(number, 2 * square) for number, square in SQUARES]


def test_async_map_works_with_bare_keys_and_total_order() -> None:
    async def parity(number: int) -> Any:
        return [number % 2]

    assert run_inline(Job(map=parity, reduce=Count(), partition=TotalOrder()), NUMBERS) == [(0, 20), (1, 20)]


def test_calls_in_flight_and_results_held_are_bounded() -> None:
    class Probe:
        running = peak = started = 0

        async def __call__(self, number: int) -> Any:
            self.started += 1
            self.running += 1
            self.peak = max(self.peak, self.running)
            if number < 3:
                await until(lambda: self.started >= (3 * WINDOW_FACTOR if number == 0 else 3))
            self.running -= 1
            return [("started", self.started)] if number == 0 else None

        async def close(self) -> Any:
            yield "peak", self.peak

    pairs = run_inline(Job(map=Probe, concurrency=3), range(200), mappers=1)
    assert pairs == [("started", 3 * WINDOW_FACTOR), ("peak", 3)]


def test_async_generator_is_paused_and_its_values_are_captured() -> None:
    class Many:
        produced = 0

        async def __call__(self, number: int) -> Any:
            if number == 0:
                await until(lambda: self.produced >= ITEMS_MAX)
                yield "ahead", self.produced
                return
            value = [0]
            for value[0] in range(3 * ITEMS_MAX):
                self.produced += 1
                yield number, value

    first, *rest = run_inline(Job(map=Many), [0, 1], mappers=1)
    assert first == ("ahead", ITEMS_MAX)
    assert rest == [(1, [index]) for index in range(3 * ITEMS_MAX)]


def test_blocking_calls_in_threads_reach_the_concurrency() -> None:
    class Meet:
        def setup(self) -> None:
            self.barrier = threading.Barrier(len(NUMBERS), timeout=60)

        async def __call__(self, number: int) -> None:
            await asyncio.to_thread(self.barrier.wait)

    assert run_inline(Job(map=Meet, concurrency=len(NUMBERS)), NUMBERS, mappers=1) == []


class Meets:
    """Its calls return only if all of them are in flight at once."""

    def setup(self) -> None:
        self.barrier = threading.Barrier(len(NUMBERS), timeout=60)

    def __call__(self, number: int) -> Any:
        self.barrier.wait()
        return [(number, number**2)]


class MeetsAndYields(Meets):
    def __call__(self, number: int) -> Any:
        self.barrier.wait()
        reused = [number]
        yield number, reused
        reused[0] = -1
        return [(number, reused)]


def test_blocking_function_runs_in_threads() -> None:
    assert run_inline(Job(map=Meets, concurrency=len(NUMBERS)), NUMBERS, mappers=1) == SQUARES
    rows = jr.from_items(NUMBERS).map(Meets, concurrency=len(NUMBERS), rate_limit=1e6)
    assert rows.collect(inline=True, mappers=1) == [[pair] for pair in SQUARES]


def test_blocking_generator_runs_in_threads() -> None:
    expected = [(number, [value]) for number in NUMBERS for value in (number, -1)]
    assert run_inline(Job(steps=[Step(map=MeetsAndYields, concurrency=len(NUMBERS))]), NUMBERS, mappers=1) == expected
    rows = jr.from_items(NUMBERS).flat_map(MeetsAndYields, concurrency=len(NUMBERS))
    assert rows.collect(inline=True, mappers=1) == expected


def test_blocking_batch_function_runs_in_threads() -> None:
    def twice(rows: pa.RecordBatch) -> Any:
        assert threading.current_thread() is not threading.main_thread()
        yield rows
        yield rows

    rows = jr.from_arrow(pa.table({"n": [1, 2, 3]})).map_batches(twice, 1, concurrency=2)
    assert rows.to_arrow(inline=True)["n"].to_pylist() == [1, 1, 2, 2, 3, 3]


def test_result_is_copied_by_the_thread_of_its_call() -> None:
    """A function may have a buffer for each thread, which the thread's next call overwrites."""

    class Noted:
        """Its copy is True if the thread that created it has made that copy."""

        def __init__(self) -> None:
            self.thread = threading.get_ident()

        def __reduce__(self) -> Any:
            return bool, (self.thread == threading.get_ident(),)

    rows = jr.from_items(NUMBERS).map(lambda number: Noted(), concurrency=4)
    assert rows.collect(inline=True) == [True] * len(NUMBERS)
    pairs = run_inline(Job(map=lambda number: [(number, Noted())], concurrency=4), NUMBERS)
    assert pairs == [(number, True) for number in NUMBERS]


@pytest.mark.parametrize("make", [pa.table, pa.record_batch])
def test_concurrent_batch_function_may_reuse_an_array(make: Callable[..., object]) -> None:
    @batch
    async def refills(rows: pa.RecordBatch) -> Any:
        array = np.ones(1, np.int64)
        # As the next call would.
        asyncio.get_running_loop().call_soon(array.fill, -1)
        return make({"key": array, "value": array})

    assert run_inline(Job(map=refills), ["a"]) == [(1, 1)]


def test_concurrency_of_one_starts_no_threads() -> None:
    def thread_of(number: int) -> Any:
        yield number, threading.get_ident()

    expected = [(1, threading.get_ident())]
    assert run_inline(Job(map=thread_of, concurrency=1), [1]) == expected
    assert jr.from_items([1]).flat_map(thread_of, concurrency=1).collect(inline=True) == expected


def test_concurrency_of_a_job_with_an_async_step_starts_no_threads() -> None:
    def thread_of(pair: tuple[int, int]) -> Any:
        yield threading.get_ident(), 1

    job = Job(steps=[Step(map=yields), Step(map=thread_of, reduce=Sum())], concurrency=4)
    assert run_inline(job, NUMBERS) == [(threading.get_ident(), len(NUMBERS))]


def test_stop_iteration_in_a_thread_fails_the_job() -> None:
    with pytest.raises(RuntimeError, match="StopIteration"):
        run_inline(Job(map=lambda number: next(iter(())), concurrency=2), NUMBERS)


@pytest.mark.parametrize("is_slow_step_first", [False, True])
def test_calls_continue_while_another_function_blocks(tmp_path: Path, is_slow_step_first: bool) -> None:
    """The slow function returns only once a call has noticed that it is running."""

    async def fetch(number: int) -> int:
        if number == (0 if is_slow_step_first else 1):
            await until((tmp_path / "blocking").exists)
            (tmp_path / "noticed").touch()
        return number

    def embed(number: int) -> int:
        if number == (1 if is_slow_step_first else 0):
            (tmp_path / "blocking").touch()
            asyncio.run(until((tmp_path / "noticed").exists))
        return number

    steps = (embed, fetch) if is_slow_step_first else (fetch, embed)
    numbers = jr.from_items(range(4)).map(steps[0]).map(steps[1])
    assert numbers.collect(inline=True, mappers=1) == [0, 1, 2, 3]


def test_counter_is_exact_when_async_and_plain_functions_share_it() -> None:
    def count(number: int) -> int:
        for _ in range(2_000):
            counter("both").add()
        return number

    async def count_later(number: int) -> int:
        return count(number)

    counted: dict[str, int] = {}
    job = jr.read_text("in").map(count_later).map(count).to_job()
    run_inline(job, map(str, NUMBERS), counters=counted)
    assert counted == {"both": 4_000 * len(NUMBERS)}


def test_inline_run_leaves_no_thread() -> None:
    run_inline(Job(map=yields), NUMBERS)
    assert "jobrunner-async" not in [thread.name for thread in threading.enumerate()]


async def forgets_to_await(number: int) -> Any:
    return returns(number)


@pytest.mark.usefixtures("unawaited_coroutines")
@pytest.mark.parametrize(
    "step",
    [
        lambda numbers: numbers.map(lambda number: returns(number, 3)),
        lambda numbers: numbers.map(lambda number: yields(number + 1)),
        lambda numbers: numbers.map(forgets_to_await),
        lambda numbers: numbers.map(lambda number: {"result": returns(number)}),
        lambda numbers: numbers.flat_map(lambda number: returns(number, 3)),
        lambda numbers: numbers.flat_map(lambda number: [returns(number)]),
        lambda numbers: numbers.filter(lambda number: returns(number, 3)),
        lambda numbers: numbers.filter(lambda number: [returns(number)]),
        lambda numbers: numbers.groupby(abs).map_groups(lambda key, group: returns(key)),
        lambda numbers: numbers.groupby(abs).map_groups(lambda key, group: [returns(key)]),
    ],
)
def test_coroutine_that_never_runs_fails_the_job(step: Any) -> None:
    with pytest.raises(jr.TaskError, match="async def"):
        step(jr.from_items(range(4))).count(inline=True)


async def fails(number: int) -> Any:
    counter("calls").add()
    yield number, "partial"
    await pause(1 if number == 5 else 0)
    if number in (5, 7):
        raise ValueError(number)


def test_first_failure_in_input_order_is_raised() -> None:
    with pytest.raises(ValueError, match="5"):
        run_inline(Job(map=fails), NUMBERS)


def test_skipped_record_loses_all_its_pairs() -> None:
    counted: dict[str, int] = {}
    pairs = run_inline(Job(map=fails, on_error="skip"), NUMBERS, counters=counted)
    assert [key for key, _ in pairs] == [number for number in NUMBERS if number not in (5, 7)]
    assert counted == {"calls": len(NUMBERS)}


@pytest.mark.parametrize("error", [asyncio.CancelledError, SystemExit])
def test_base_exception_fails_the_task_even_when_skipping(error: type[BaseException]) -> None:
    async def raises(number: int) -> None:
        raise error

    with pytest.raises(error) as caught:
        run_inline(Job(map=raises, on_error="skip"), NUMBERS)
    assert original_error(caught.value) is caught.value


@pytest.mark.usefixtures("unawaited_coroutines")
def test_plain_function_that_returns_a_coroutine_gets_the_fix() -> None:
    with pytest.raises(BadResult, match="async def"):
        run_inline(Job(map=lambda number: returns(number, 3)), NUMBERS)


def test_async_map_runs_inside_a_running_loop() -> None:
    async def notebook_cell() -> Any:
        return run_inline(Job(map=Yields), NUMBERS)

    assert asyncio.run(notebook_cell()) == SQUARES


@pytest.mark.parametrize("function", [yields, lambda number: [(number, number**2)]])
def test_rate_limit_spans_the_tasks_of_an_inline_run(function: Any) -> None:
    started = time.monotonic()
    assert run_inline(Job(map=function, rate_limit=200), NUMBERS, mappers=4) == SQUARES
    assert time.monotonic() - started >= (len(NUMBERS) - 1) / 200


def test_rate_limit_of_a_job_applies_to_its_async_maps() -> None:
    job = Job(steps=[Step(map=lambda number: [(number, 0)]), Step(map=yields)], rate_limit=5)
    assert [stage.functions.limits.is_async_only for stage in job._graph.stages] == [True, True]

    async def keep(pair: Any) -> Any:
        return [pair]

    job = Job(steps=[Step(map=lambda number: [(0, 1)], reduce=Sum()), Step(map=keep)], rate_limit=1e-5)
    # A second call would wait for a day.
    assert run_inline(job, NUMBERS) == [(0, len(NUMBERS))]


@pytest.mark.parametrize(
    ("arguments", "word"),
    [
        ({"map": whole, "concurrency": 4}, "a record or a batch"),
        ({"steps": [Step(map=str.split), Step(map=list)], "concurrency": 4}, "several functions"),
        ({"map": yields, "concurrency": 0}, "concurrency"),
        ({"map": yields, "concurrency": 1.5}, "concurrency"),
        ({"map": yields, "rate_limit": 0}, "rate_limit"),
        ({"map": yields, "rate_limit": float("nan")}, "rate_limit"),
        ({"map": yields, "rate_limit": "5"}, "rate_limit"),
        ({"map": whole, "rate_limit": 5}, "@whole_split"),
        ({"steps": [Step(map=yields, rate_limit=1)], "rate_limit": 5}, "both"),
        ({"map": yields, "reduce": returns}, "reduce= cannot be an async"),
    ],
)
def test_invalid_limits_are_refused(arguments: dict[str, Any], word: str) -> None:
    with pytest.raises(SpecError, match=word):
        Job(**arguments)


@pytest.mark.parametrize(
    "make", [partial(Job, map=yields), lambda **limits: jr.read_text("in").flat_map(yields, **limits).to_job()]
)
def test_new_limits_keep_finished_work(make: Any) -> None:
    jobs = make()._graph.compiled(), make(concurrency=2, rate_limit=5)._graph.compiled()
    before, after = (JobCodeFingerprints(job, snapshot_of(job), pack_job(job)).stages for job in jobs)
    assert before == after and not any(one.reuse_blockers for one in after.values())


# --- setup_slot ------------------------------------------------------------------------------------------------------


class Model:
    def __init__(self) -> None:
        self.seen: list[int] = []
        self.weights: dict[str, int] = {}

    def setup_slot(self) -> None:
        counter("loads").add()
        self.offset = param("offset", default=0)
        self.weights["factor"] = 10

    def __call__(self, number: int) -> None:
        self.seen.append(number * self.weights["factor"] + self.offset)

    def close(self) -> Any:
        yield "seen", self.seen


@pytest.mark.parametrize("function", [Model, Model()])
def test_tasks_get_new_objects_with_the_attributes_of_the_slot(function: Any) -> None:
    # Each run is a new slot.
    for offset in (1, 2):
        counted: dict[str, int] = {}
        pairs = run_inline(Job(map=function), range(3), mappers=3, params={"offset": offset}, counters=counted)
        assert pairs == [("seen", [10 * number + offset]) for number in range(3)]
        assert counted == {"loads": 1}


def test_reducer_with_slots_may_define_setup_slot() -> None:
    class Scale:
        __slots__ = ("factor",)

        def setup_slot(self) -> None:
            counter("loads").add()
            self.factor = 2

        def __call__(self, key: int, values: Any) -> Any:
            yield key, self.factor * sum(values)

    counted: dict[str, int] = {}
    pairs = run_inline(Job(map=yields, reduce=Scale), NUMBERS, counters=counted)
    assert (pairs, counted) == ([(number, 2 * square) for number, square in SQUARES], {"loads": 1})


def test_connection_of_a_slot_serves_all_its_tasks() -> None:
    class Client:
        async def setup_slot(self) -> None:
            self.loop = asyncio.get_running_loop()

        def setup(self) -> None:
            assert asyncio.get_running_loop() is self.loop

        async def __call__(self, number: int) -> Any:
            yield number, asyncio.get_running_loop() is self.loop

    assert Counter(same for _, same in run_inline(Job(map=Client), NUMBERS, mappers=3)) == {True: len(NUMBERS)}


def test_setup_slot_does_not_shift_the_random_numbers_of_the_first_task() -> None:
    class Draws:
        def setup_slot(self) -> None:
            [random.random() for _ in range(param("draws", default=0))]

        def __call__(self, number: int) -> Any:
            yield number, random.random()

    results = []
    for draws in (0, 5):
        random.seed(1)
        results.append(run_inline(Job(map=Draws), range(2), params={"draws": draws}))
    assert results[0] == results[1]


def test_setup_slot_that_yields_is_refused() -> None:
    class Emits(Model):
        def setup_slot(self) -> Any:
            yield "key", 1

    with pytest.raises(BadResult, match="cannot yield"):
        run_inline(Job(map=Emits), [1])


# --- on files --------------------------------------------------------------------------------------------------------


def test_rows_and_named_rows_of_async_calls_keep_input_order(tmp_path: Path) -> None:
    async def logs(number: int) -> Any:
        row = {"number": number}
        await pause(number)
        jr.named_output("log").write(row)
        row["number"] *= 2
        yield row

    job = Job(map=logs, output_format="jsonl", outputs={"log": jr.JsonLines()})
    job.run(items=NUMBERS, output=tmp_path / "out", inline=True)
    assert [row["number"] for row in jr.open_output(tmp_path / "out", name="log")] == NUMBERS
    assert [row["number"] for row in jr.open_output(tmp_path / "out")] == [2 * number for number in NUMBERS]


@pytest.mark.parametrize("failing", range(4))
def test_error_in_a_pipeline_names_the_input_record(tmp_path: Path, failing: int) -> None:
    """The async functions have read all of both files by the time of the failure."""

    def check(number: int, place: int) -> int:
        return 1 // (number - 2) * 0 + number if place == failing else number

    async def check_later(number: int, place: int) -> int:
        await pause(number)
        return check(number, place)

    (tmp_path / "in").mkdir()
    (tmp_path / "in/a").write_text("1\n2\n3\n")
    (tmp_path / "in/b").write_text("4\n5\n")
    numbers = jr.read_text(tmp_path / "in").map(int)
    for place, function in enumerate((check_later, check, check_later, check)):
        numbers = numbers.map(partial(function, place=place))
    with pytest.raises(jr.TaskError) as caught:
        numbers.count(inline=True, slots=1, mappers=1)
    assert f"{tmp_path}/in/a at byte 2" in "".join([str(caught.value), *getattr(caught.value, "__notes__", ())])
