"""The kernels that avoid hashing or sorting whole texts give the same results as doing so."""

import random

import numpy as np
import pyarrow as pa
import pytest

from jobrunner.dataset.operators.tables import folding, numbering
from jobrunner.dataset.operators.tables.keys import groups_of, ranks


def random_texts(seed, kind):
    draw = random.Random(seed)
    numbers = [draw.randrange(30_000) for _ in range(40_000)]
    texts = ["é" * (number % 150) + str(number) for number in numbers]
    return pa.array(["", "\0", *texts, ""], kind).slice(seed)


@pytest.mark.parametrize("hashes", [2**62, 500, 1])
@pytest.mark.parametrize("kind", [pa.string(), pa.large_binary()], ids=str)
def test_numbers_are_those_of_arrow_however_many_hashes_collide(kind, hashes, monkeypatch):
    hash_column = numbering.hash_column
    monkeypatch.setattr(numbering, "hash_column", lambda column: hash_column(column) % np.uint64(hashes))
    column = random_texts(hashes % 3, kind)
    expected = column.dictionary_encode()

    found = numbering.number_by_hashes(column)

    assert found.numbers.tolist() == expected.indices.to_pylist()
    assert column.take(found.first_rows()) == expected.dictionary


def test_ranks_of_many_texts_sort_as_the_texts():
    column = pa.array(np.random.default_rng(0).integers(0, 400_000, 300_000)).cast(pa.string())
    in_order = column.take(np.argsort(ranks(column)))
    assert in_order.to_pylist() == sorted(column.to_pylist())


@pytest.mark.parametrize("choose", [min, max])
@pytest.mark.parametrize("kind", [pa.string(), pa.large_binary()], ids=str)
def test_each_group_gets_its_smallest_or_largest_text(choose, kind):
    draw = random.Random(1)
    prefixes = ["", "\0", "é", "\U0010ffff", "https://example.com/"]
    texts = [draw.choice(prefixes) + draw.choice(["", "\0", "a", "b"]) for _ in range(3_000)]
    column = pa.array([text if draw.random() < 0.7 else None for text in texts], kind).slice(1)
    groups = groups_of(pa.record_batch({"key": [draw.randrange(1_000) for _ in column]}), ["key"])
    members = [[] for _ in groups.first_rows]
    for group, text in zip(groups.ids, column.to_pylist(), strict=True):
        if text is not None:
            members[group].append(text)

    found = folding.min_or_max(column, groups, is_largest=choose is max)

    assert found.to_pylist() == [choose(some, default=None) for some in members]
