"""Every guard of a write holds for every way in which rows arrive. Add new ways to ARRIVALS, and guards to GUARDS."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

import deltalake
import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner import connectors

IDS = jr.from_arrow(pa.table({"id": [1, 2]}))
NOTHING = IDS.filter(jr.col("id") < 0)


class PluginSource(connectors.DataSource):
    """A source that knows neither columns nor versions, and only says which input it reads."""

    def provenance(self, urls: Sequence[str]) -> connectors.Provenance:
        return self.format.inner.open_source().provenance(urls)


class PluginTable(jr.InputFormat):
    inner = jr.Delta()

    def open_source(self) -> connectors.DataSource:
        return PluginSource(self)

    def splits(self, urls, context):
        return self.inner.splits(urls, context)

    def read_split(self, split, context):
        return self.inner.read_split(split, context)


class PluginFiles(jr.FileInputFormat):
    def read(self, stream, byte_range):
        return ({"id": int(line)} for line in stream.read().split()[1:])


class Arrival:
    """How a table or CSV files are read, and a step that passes the ids 1 and 2 on."""

    def __init__(
        self,
        step: Callable[[jr.Dataset], jr.Dataset] = lambda rows: rows,
        *,
        is_plugin: bool = False,
        is_stored: bool = False,
    ) -> None:
        self.step = step
        self.read_table = partial(jr.read, format=PluginTable()) if is_plugin else jr.read_delta
        self.read_files = partial(jr.read, format=PluginFiles()) if is_plugin else jr.read_csv
        self.is_stored = is_stored

    def rows(self, table: str) -> jr.Dataset:
        return self.step(self.read_table(table))


ARRIVALS = {
    "directly": Arrival(),
    "materialize": Arrival(jr.Dataset.materialize, is_stored=True),
    "materialize twice": Arrival(lambda rows: rows.materialize().map(dict).materialize(), is_stored=True),
    "skip_existing": Arrival(lambda rows: rows.skip_existing(NOTHING, on="id")),
    "union": Arrival(NOTHING.union),
    "other side of a join": Arrival(lambda rows: IDS.join(rows, on="id")),
    "plug-in": Arrival(is_plugin=True),
    "materialized plug-in": Arrival(jr.Dataset.materialize, is_plugin=True, is_stored=True),
}


def append(table: str, *ids: int) -> None:
    deltalake.write_deltalake(table, pa.table({"id": ids}), mode="append")


def ids_in(output: str) -> list[int]:
    return sorted(int(row["id"]) for row in jr.open_output(output))


@pytest.fixture(autouse=True)
def input_table(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    append("in", 1, 2)
    with jr.configure(inline=True, slots=1):
        yield


def concurrent_writer(arrival: Arrival) -> None:
    table = str(Path("in").absolute())

    def interfere(row: dict[str, int]) -> bool:
        if row["id"] == 1:
            append(table, 3)
        return True

    with pytest.raises(jr.JobrunnerError, match="changed after the job read it"):
        arrival.step(arrival.read_table("in").filter(interfere)).write_delta("in", mode="overwrite")
    assert ids_in("in") == [1, 2, 3]


def repeated_job_id(arrival: Arrival) -> None:
    for _ in range(2):
        arrival.rows("in").write_delta("out", mode="append", job_id="monday")

    append("other", 1)
    with pytest.raises(jr.SpecError, match="other input paths"):
        arrival.rows("other").write_delta("out", mode="append", job_id="monday")
    assert ids_in("out") == [1, 2]


def trial(arrival: Arrival) -> None:
    IDS.write_csv("out")
    rows = arrival.rows("in")
    with pytest.raises(jr.SpecError, match="trial"):
        rows.write_csv("out", mode="overwrite", limit=1)
    with pytest.raises(jr.SpecError, match="limit"):
        rows.write_delta("in", mode="overwrite", limit=1)
    with pytest.raises(jr.SpecError, match="trial"):
        rows.materialize(limit=1)
    assert ids_in("in") == ids_in("out") == [1, 2]


def output_is_input(arrival: Arrival) -> None:
    arrival.rows("in").filter(jr.col("id") > 1).write_delta("in", mode="overwrite")
    assert ids_in("in") == [2]

    IDS.write_csv("files")
    rows = arrival.step(arrival.read_files("files"))
    if arrival.is_stored:
        rows.write_csv("files", mode="overwrite")
    else:
        with pytest.raises(jr.SpecError, match="is also an input"):
            rows.write_csv("files", mode="overwrite")
    assert ids_in("files") == [1, 2]


def incremental_load(arrival: Arrival) -> None:
    IDS.write_csv("files")
    new = arrival.read_files("files", incremental=True)
    with pytest.raises(jr.SpecError, match="incremental"):
        arrival.step(new).with_row_index().write_delta("out", mode="append")

    if not arrival.is_stored:
        arrival.step(new).write_delta("out", mode="merge", on="id")
        assert ids_in("out") == [1, 2]


def load_that_skips(arrival: Arrival) -> None:
    append("out", 1)
    new = arrival.step(arrival.read_table("in").skip_existing(arrival.read_table("out"), on="id"))
    for mode in ("overwrite", "overwrite_partitions"):
        with pytest.raises(jr.SpecError, match=r"skip_existing.* would delete"):
            new.write_delta("out", mode=mode)
    with pytest.raises(jr.SpecError, match=r"skip_existing.* per_run"):
        new.with_row_index().write_delta("out", mode="append")

    new.with_row_index().write_delta("other", mode="overwrite")
    new.write_delta("out", mode="merge", on="id")
    assert (ids_in("out"), ids_in("other")) == ([1, 2], [2])


def concurrent_writer_of_a_new_key(arrival: Arrival) -> None:
    append("out", 1)
    table = str(Path("out").absolute())
    new = arrival.read_table("in").skip_existing(arrival.read_table("out"), on="id")

    def interfere(row: dict[str, int]) -> bool:
        append(table, row["id"])
        return True

    with pytest.raises(jr.JobrunnerError, match=r"another writer|only a merge"):
        arrival.step(new.filter(interfere)).write_delta("out", mode="append")
    assert ids_in("out").count(2) <= 1


GUARDS = [
    concurrent_writer,
    concurrent_writer_of_a_new_key,
    repeated_job_id,
    trial,
    output_is_input,
    incremental_load,
    load_that_skips,
]


@pytest.mark.parametrize("arrival", ARRIVALS)
@pytest.mark.parametrize("guard", GUARDS)
def test_write_is_right_or_refused(guard: Callable[[Arrival], None], arrival: str) -> None:
    guard(ARRIVALS[arrival])


def test_job_id_does_not_depend_on_whether_the_skipped_table_exists(caplog: pytest.LogCaptureFixture) -> None:
    def run(day: str) -> None:
        todo = jr.read_delta("in").skip_existing("out", on="id").map(dict).materialize(params={"day": day})
        todo.write_delta("out", mode="append", job_id="monday")

    run("monday")
    run("monday")
    assert "other code" not in caplog.text
    with pytest.raises(jr.SpecError, match="job_id"):
        run("tuesday")


def test_rows_that_an_earlier_run_has_stored_do_not_overwrite_their_table() -> None:
    store = partial(jr.read_delta("in").materialize, output="stored", job_id="monday")
    store()
    with pytest.raises(jr.SpecError, match="may have changed"):
        store().write_delta("in", mode="overwrite")
    append("in", 3)
    with pytest.raises(jr.SpecError, match="other versions"):
        store()


def test_skipped_files_are_not_overwritten() -> None:
    IDS.write_parquet("out")
    todo = IDS.skip_existing(jr.read_parquet("out/*.parquet"), on="id").materialize()
    with pytest.raises(jr.SpecError, match="would delete"):
        todo.write_parquet("out", mode="overwrite")
