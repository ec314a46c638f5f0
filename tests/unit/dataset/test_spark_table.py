"""The equivalents of Spark's RDD methods in docs/reference/migrating.md run, and give what those methods give."""

import re
from collections.abc import Iterator
from operator import neg
from pathlib import Path
from typing import Any

import pytest

import jobrunner as jr
from tests.support.docs.documentation import ROOT

ROWS = [{"k": "x", "v": 3}, {"k": "y", "v": 5}, {"k": "x", "v": 1}]
OTHER = [{"k": "x", "v": 7}, {"k": "z", "v": 8}]
MATCHED = [("x", 1, 7), ("x", 3, 7)]
VALUES = "lambda key, records: [(key, [record['v'] for record in records])]"

# Statements that define names and end with an expression, and its result. Rows are compared as tuples, in any order.
CASES: list[tuple[str, Any]] = [
    ("path = 'lines'; read_text(path)", ["a", "b"]),
    ("path = 'lines'; read_files(path).map(lambda file: file.read())", [b"a\nb\n"]),
    ("path = 'out'; from_items([('a', 1)]).write(path, 'sequence', inline=True); read(path, SequenceFile())",
     [("a", 1)]),
    ("items = [2, 1]; from_items(items).count(inline=True, mappers=8)", 2),
    ("f = neg; numbers.map(f)", [-3, -2, -2, -1]),
    ("f = range; numbers.flat_map(f)", [0, 0, 0, 0, 1, 1, 1, 2]),
    ("f = (1).__lt__; numbers.filter(f)", [2, 2, 3]),
    ("f = lambda batch: batch.select(['v']); a.map_batches(f)", [(1,), (3,), (5,)]),
    ('a.groupby("k").aggregate(v=Sum("v"), low=Min("v"), high=Max("v"))', [("x", 4, 1, 3), ("y", 5, 5, 5)]),
    ('len(a.groupby("k").aggregate(n=Count()).collect())', 2),
    (f'fn = {VALUES}; a.groupby("k").map_groups(fn)', [("x", [3, 1]), ("y", [5])]),
    (f"key = 'k'; fn = {VALUES}; a.groupby(key).map_groups(fn)", [("x", [3, 1]), ("y", [5])]),
    ("numbers.groupby(lambda number: number % 2).aggregate(records=Collect())", [(0, [2, 2]), (1, [3, 1])]),
    (f"key = 'k'; fn = {VALUES}; a.groupby(key).map_groups(fn, sort_by='v')", [("x", [1, 3]), ("y", [5])]),
    ('other = b; a.join(other, "k", suffix="2")', MATCHED),
    ('a.join(b, "k", how="outer", suffix="2")', [*MATCHED, ("y", 5, None), ("z", None, 8)]),
    ('b.join(a, "k", how="left", suffix="2")', [("x", 7, 1), ("x", 7, 3), ("z", 8, None)]),
    ('other = b; a.join(other, how="cross", suffix="2").count()', 6),
    ("numbers.materialize(inline=True)", [1, 2, 2, 3]),
    ('b.with_row_index().select("k", "index")', [("x", 0), ("z", 1)]),
    ('a.join(b, "k", how="anti")', [("y", 5)]),
    ('a, b = numbers, from_items([2, 2, 4]); a.distinct().join(b, lambda x: x, how="semi")', [2]),
    ("other = numbers; numbers.union(other).count(), numbers.distinct().count()", (8, 3)),
    ("f = neg; numbers.sort(f, descending=True).collect()", [1, 2, 2, 3]),
    ('a.sort("k").collect()', [ROWS[0], ROWS[2], ROWS[1]]),
    ("50 < from_items(range(1000)).sample(0.1).count() < 200", True),
    ("n = 2; numbers.take(n), numbers.take(1)[0]", ([3, 2], 3)),
    ("f, n = neg, 2; numbers.sort(f).take(n)", [3, 2]),
    ("numbers.groupby(lambda record: 0).aggregate(total=Sum()).collect()", [{"key": 0, "total": 8}]),
    ("path = 'out'; numbers.write_text(path); read_text(path)", ["1", "2", "2", "3"]),
    ("path = 'out'; numbers.write_text(path, reducers=4); len([*Path(path).glob('part-*')])", 4),
    ("'distinct' in a.distinct().explain()", True),
]  # fmt: skip
# These are not complete expressions, or are not methods of a Dataset.
ELSEWHERE = {"setup()", "close()", "counter()", "join(broadcast=True)", "job = dataset.to_job()", "to_job(files=...)"}


@pytest.fixture(autouse=True)
def inline(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[None]:
    """Run the jobs in this process."""
    monkeypatch.chdir(tmp_path)
    with jr.configure(inline=True):
        yield


@pytest.mark.parametrize(("source", "expected"), CASES)
def test_expression_gives_sparks_result(source: str, expected: Any) -> None:
    Path("lines").write_text("a\nb\n")
    names = {name: getattr(jr, name) for name in jr.__all__} | {"neg": neg, "Path": Path}
    names |= {"a": jr.from_items(ROWS), "b": jr.from_items(OTHER), "numbers": jr.from_items([3, 2, 1, 2])}
    statements, _, expression = source.rpartition("; ")
    exec(statements, names)
    result = eval(expression, names)
    if isinstance(result, jr.Dataset):
        result = sorted(tuple(one.values()) if isinstance(one, dict) else one for one in result.collect())
    assert result == expected


def test_every_expression_has_a_case() -> None:
    page = (ROOT / "docs/reference/migrating.md").read_text()
    section = page.partition("## Spark RDDs")[2].partition("\n## ")[0]
    cells = re.findall(r"^\|.*\|(.*)\|$", section, re.MULTILINE)
    calls = {span for cell in cells for span in re.findall("`(.*?)`", cell) if "(" in span} - ELSEWHERE
    sources = "\n".join(source for source, _ in CASES)
    assert len(calls) > 30 and [call for call in calls if call.removesuffix("...)").rstrip(")") not in sources] == []
