"""Numbering many distinct texts by their hashes gives the numbers of Arrow's hash table."""

import random

import numpy as np
import pyarrow as pa
import pytest

from jobrunner.dataset.operators.tables import numbering
from jobrunner.dataset.operators.tables.keys import ranks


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

    numbers, first_rows = numbering.number_values(column)

    assert numbers.tolist() == expected.indices.to_pylist()
    assert column.take(first_rows) == expected.dictionary


def test_ranks_of_many_texts_sort_as_the_texts():
    column = random_texts(0, pa.string())
    in_order = column.take(np.argsort(ranks(column)))
    assert in_order.to_pylist() == sorted(column.to_pylist())
