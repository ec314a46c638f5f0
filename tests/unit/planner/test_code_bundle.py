"""Code bundles of older clients."""

from jobrunner import Sum, counter
from jobrunner.planner.code_bundle import Bundle


def test_bundle_may_name_modules_that_have_moved() -> None:
    pickled = b"(cjobrunner.shuffle.reducers\nSum\ncjobrunner.worker.context\ncounter\nl."
    assert Bundle(pickled, [], "3.11").load() == [Sum, counter]
