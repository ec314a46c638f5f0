"""Entries for datasets with Python functions, beside a process pool that calls the same ones."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any

from benchmarks.sweep import scripts
from benchmarks.sweep.entries import OUTPUT, entry

# The peer's environment does not have it.
with suppress(ModuleNotFoundError):
    import jobrunner as jr

if TYPE_CHECKING:
    import pandas as pd

    from jobrunner import Dataset

Row = dict[str, Any]


def _sales() -> Dataset:
    return jr.read_parquet("parts/parquet")


def _transform(function: Any) -> None:
    scripts.transform_files(function, scripts.parts("parquet"))


def _label(sale: Row) -> Row:
    return {"id": sale["id"], "label": f"{sale['customer']}/{sale['day']}".title()}


@entry(partial(_transform, partial(map, _label)), covers="map")
def map_rows() -> Dataset:
    return _sales().map(_label)


def _words(sale: Row) -> Iterator[Row]:
    for word in sale["note"].split()[:2]:
        yield {"id": sale["id"], "word": word}


def _all_words(sales: Iterable[Row]) -> Iterator[Row]:
    return chain.from_iterable(map(_words, sales))


@entry(partial(_transform, _all_words))
def flat_map() -> Dataset:
    return _sales().flat_map(_words)


def _is_round(sale: Row) -> bool:
    return str(sale["cents"]).endswith("0")


@entry(partial(_transform, partial(filter, _is_round)))
def filter_by_function() -> Dataset:
    return _sales().filter(_is_round)


def _longest_word(note: str) -> str:
    return max(note.split(), key=len)


def _apply_to_file(path: Path) -> None:
    import pyarrow as pa
    from pyarrow import parquet

    table = parquet.ParquetFile(path).read(["id", "note"])
    words = list(map(_longest_word, table["note"].to_pylist()))
    parquet.write_table(pa.table({"id": table["id"], "word": words}), Path(OUTPUT, path.name))


def _for_each_file(function: Any) -> None:
    Path(OUTPUT).mkdir()
    scripts.pool_map(function, scripts.parts("parquet"))


@entry(partial(_for_each_file, _apply_to_file))
def apply() -> Dataset:
    return _sales().select("id", word=jr.apply(_longest_word, "note", type="string"))


def _with_initial(sales: pd.DataFrame) -> pd.DataFrame:
    return sales.assign(initial=sales["note"].str.split(" ").str[0])


def _map_frame_of_file(path: Path) -> None:
    import pandas as pd

    _with_initial(pd.read_parquet(path)).to_parquet(Path(OUTPUT, path.name))


@entry(partial(_for_each_file, _map_frame_of_file))
def map_batches() -> Dataset:
    return _sales().map_batches(_with_initial, batch_format="pandas")


def _by_customer(sale: Row) -> scripts.Pairs:
    yield sale["customer"], sale


def _favorite_shop(customer: str, sales: Iterable[Row]) -> scripts.Pairs:
    yield customer, max(sales, key=lambda sale: (sale["cents"], sale["id"]))["shop"]


@entry(lambda: scripts.map_reduce(_by_customer, _favorite_shop, scripts.parts("parquet")), result="lines")
def map_groups() -> None:
    _sales().groupby("customer").map_groups(_favorite_shop).write_text(OUTPUT)
