"""Results whose classes and functions no import finds cross every boundary between processes."""

from collections import defaultdict, namedtuple

import pydantic
import pytest

import jobrunner as jr
from jobrunner.testing import LocalCluster


class Reply[T](pydantic.BaseModel):
    body: T


@pytest.fixture(scope="module")
def options():
    with LocalCluster(masters=1, workers=1, slots=1) as cluster:
        yield {"cluster": cluster.client, "mappers": 2}


def results_for(n):
    class Scaled:
        def times(self, factor):
            return n * factor

    frame_row = namedtuple("Pandas", ["Index", "a b"], rename=True)
    return Reply[list[int]](body=[n]), defaultdict(lambda: n), frame_row(n, "x"), Scaled()


STEPS = {
    "expensive": lambda numbers, options: numbers.map(results_for, expensive=True),
    "timeout": lambda numbers, options: numbers.map(results_for, timeout=60),
    "shuffle": lambda numbers, options: numbers.map(results_for).sort(lambda results: results[2].Index),
    "materialize": lambda numbers, options: numbers.map(results_for).materialize(**options),
}


@pytest.mark.parametrize("step", STEPS)
def test_result_may_need_cloudpickle(step, options):
    results = STEPS[step](jr.from_items([1, 2]), options).collect(**options)
    replies, counts, rows, scaled = zip(*results, strict=True)
    assert replies == (Reply[list[int]](body=[1]), Reply[list[int]](body=[2]))
    assert [by_name["unseen"] for by_name in counts] == [1, 2]
    assert [row._asdict() for row in rows] == [{"Index": 1, "_1": "x"}, {"Index": 2, "_1": "x"}]
    assert type(rows[0]) is type(rows[1])
    assert [value.times(10) for value in scaled] == [10, 20]
