"""A sort of records shuffles the text of its key once, and gets the same order whichever batches keep their key."""

from random import Random
from typing import Any

import pyarrow as pa
import pytest

import jobrunner as jr

OPTIONS: dict[str, Any] = {"inline": True, "mappers": 5, "reducers": 3}
WORDS = ["", "a", "a\0", "a\0b", "ab", "é", "z" * 40]


def records() -> list[dict[str, object]]:
    """Return records whose tasks differ: some have only plain keys, and others also None, no key or large numbers."""
    random = Random(0)
    rows: list[dict[str, object]] = [{"id": id, "word": random.choice(WORDS), "n": id % 3} for id in range(500)]
    rows[150]["word"] = None
    del rows[250]["word"]
    rows[350]["n"] = 1 << 70
    return rows


@pytest.mark.parametrize("descending", [False, True])
@pytest.mark.parametrize("key", ["word", ["word"], ["n", "word"]])
def test_order_equals_that_of_one_task(key: Any, descending: bool) -> None:
    rows = jr.from_items(records()).map(dict).sort(key, descending=descending)
    found = rows.collect(**OPTIONS)
    assert found == rows.collect(inline=True, mappers=1, reducers=1)

    names = [key] if isinstance(key, str) else key
    complete = [row for row in records() if row.get("word") is not None]
    expected = sorted(complete, key=lambda row: [row[name] for name in names], reverse=descending)
    assert [row for row in found if row.get("word") is not None] == expected


@pytest.mark.parametrize("descending", [False, True])
def test_lines_are_sorted(descending: bool) -> None:
    lines = Random(0).choices(WORDS, k=500)
    ordered = jr.from_items(lines).map(str).sort(descending=descending)
    assert ordered.collect(**OPTIONS) == sorted(lines, reverse=descending)


@pytest.mark.parametrize("common_prefix", ["", "https://"])
def test_table_with_many_distinct_texts_is_sorted(common_prefix: str) -> None:
    random = Random(0)
    texts = [common_prefix + random.randbytes(5).hex()[: random.randint(8, 10)] for _ in range(3_000)] + ["", "é", "z"]
    ordered = jr.from_arrow(pa.table({"text": texts})).sort("text").to_arrow(inline=True, mappers=1, reducers=1)
    assert ordered["text"].to_pylist() == sorted(texts)
