"""A forked process does not keep the files of `materialize()` alive, and is told so."""

import multiprocessing

import pytest

import jobrunner as jr


def count_later(rows, is_released, results):
    is_released.wait()
    try:
        results.put(rows.count(inline=True))
    except jr.SpecError as error:
        results.put(str(error))


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("is_kept", [False, True])
def test_parent_must_keep_the_dataset_for_its_child(is_kept):
    context = multiprocessing.get_context("fork")
    is_released, results = context.Event(), context.SimpleQueue()
    rows = jr.from_items([1, 2, 3]).materialize(inline=True)
    child = context.Process(target=count_later, args=[rows, is_released, results])
    child.start()
    if not is_kept:
        del rows
    is_released.set()
    result = results.get()
    child.join()
    assert result == 3 if is_kept else "keep it in a variable" in result
