"""GraphBuilder: the plans that it produces, and their results in this process."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from jobrunner import Count, Job, SpecError, Sum, counter
from jobrunner.client.job import job_from_graph
from jobrunner.client.submission.preparation import prepare
from jobrunner.client.submission.requests import make_request
from jobrunner.engine.functions.context import task
from jobrunner.engine.graph.builder import GraphBuilder
from jobrunner.engine.planner.build import BuiltJob
from jobrunner.engine.planner.locations import with_locations
from jobrunner.protocol.locations import decode_locations
from jobrunner.support.settings.loader import checked_settings
from jobrunner.support.spec.plan_values import DataHost, Extent
from jobrunner.testing import run_inline
from tests.support.jobs.graph_jobs import sales_job


def words(line: str) -> Iterator[tuple[str, int]]:
    counter("lines").add()
    yield from ((word, 1) for word in line.split())


def fields(line: str) -> list[list[str]]:
    return [line.split()]


def collect(key: Any, values: Iterator[Any]) -> Iterator[tuple[Any, list[Any]]]:
    yield key, list(values)


def planned(job: Job, directory: Path, **options: Any) -> BuiltJob:
    request = make_request(job, output=directory / "out", **options)
    return prepare(request, checked_settings({"input.split_files_max": 1}), slots=lambda: 2, one_host=True)


def test_join_orders_values_by_parent_then_by_task() -> None:
    graph = GraphBuilder()
    first, second = graph.read("first", "a", fields), graph.read("second", "b", fields)
    graph.write(graph.reduce("join", collect, second, first))
    records = [["x 4", "y 3", "x 2", "x 1"], ["x b", "x a"]]
    assert run_inline(job_from_graph(graph.build()), records) == [("x", ["b", "a", "4", "2", "1"]), ("y", ["3"])]


def test_shared_stage_runs_once_and_reduces_can_follow_each_other() -> None:
    graph = GraphBuilder()
    source = graph.read("source", "a", words)
    sums, counts = graph.reduce("sums", Sum(), source), graph.reduce("counts", Count(), source, source, tasks=3)
    graph.write(graph.reduce("both", collect, sums, counts))
    graph.write(sums, "sums")
    counters: dict[str, int] = {}
    assert sorted(run_inline(job_from_graph(graph.build()), ["a b", "b"], counters=counters)) == [
        ("a", [1, 2]),
        ("b", [2, 4]),
    ]
    assert counters == {"lines": 2}


def test_broadcast_gives_whole_parent_to_map_and_reduce() -> None:
    graph = GraphBuilder()
    small = graph.reduce("small", Sum(), graph.read("words", "a", words))
    large = graph.read(
        "large", "b", lambda line: [(line, dict(task().broadcasts["small"]())[line])], broadcasts=[small]
    )

    def share(key: str, values: Iterator[int]) -> Iterator[tuple[str, float]]:
        yield key, sum(values) / sum(count for _, count in task().broadcasts["small"]())

    graph.write(graph.reduce("share", share, large, broadcasts=[small]))
    assert run_inline(job_from_graph(graph.build()), [["a b c", "b"], ["b", "c"]]) == [("b", 0.5), ("c", 0.25)]


def test_stages_that_write_one_output_number_its_parts_consecutively(tmp_path: Path) -> None:
    graph = GraphBuilder()
    for name, output in (("a", "main"), ("empty", "side"), ("b", "main")):
        (tmp_path / name).write_text("" if name == "empty" else "x\n")
        graph.write(graph.read(name, tmp_path / name, words), output)
    plan = planned(job_from_graph(graph.build()), tmp_path).plan
    assert [(one.first_split, one.first_partition, one.first_part) for one in plan.stages] == [
        (0, 0, 0), (1, 1, 0), (2, 2, 1),
    ]  # fmt: skip
    assert [[file_range.file for file_range in split] for split in plan.splits] == [[0], [], [2]]


def test_each_reading_stage_has_its_own_splits_paths_and_locations(tmp_path: Path) -> None:
    built = planned(sales_job(tmp_path / "in"), tmp_path)
    assert [(path.first, path.last) for path in built.plan.input_paths] == [(0, 4), (4, 7)]
    extents = {file: [Extent(0, 1 << 20, (DataHost(f"host{file}"),))] for file in range(7)}
    built = with_locations(built, extents, bytes_max=1 << 20)
    located = {one.name: decode_locations(built.blobs[one.locations]) for one in built.submit.stages if one.locations}
    assert {name: hosts.of(1)[0].name for name, hosts in located.items()} == {"sales": "host1", "rates": "host5"}


def test_input_argument_is_refused_with_several_reading_stages(tmp_path: Path) -> None:
    graph = GraphBuilder()
    graph.write(graph.reduce("sums", Sum(), graph.read("a", "a", words), graph.read("b", "b", words)))
    with pytest.raises(SpecError, match="the input c cannot be used"):
        planned(job_from_graph(graph.build()), tmp_path, input="c")


@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        (lambda graph: graph.map("source", words, "source"), "a new name"),
        (lambda graph: graph.map("next", words), "at least one parent"),
        (lambda graph: graph.map("next", words, "later"), "unknown stage 'later'"),
        (lambda graph: graph.map("unused", words, "source"), "stage unused has no consumer"),
        (lambda graph: graph.write("source", "../up"), "output '../up'"),
        (lambda graph: graph.write("source", format="csv"), "a single format"),
        (
            lambda graph: graph.write(graph.map("zip", words, "source", graph.reduce("one", Sum(), "source", tasks=1))),
            "stage zip must have 1 tasks like one, not 2",
        ),
    ],
)
def test_error_names_invalid_part_of_graph(mistake: Callable[[GraphBuilder], object], message: str) -> None:
    def build_and_run() -> None:
        graph = GraphBuilder()
        graph.write(graph.read("source", "a", words))
        mistake(graph)
        run_inline(job_from_graph(graph.build()), ["a"])

    with pytest.raises(SpecError, match=message):
        build_and_run()
