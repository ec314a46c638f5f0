"""A merge erases only what the user has named, and does not overlook its deletions."""

import json
import sqlite3
from contextlib import closing
from functools import partial

import pyarrow as pa
import pytest

import jobrunner as jr

ANN = {"id": 1, "phone": "555", "town": "Graz"}
BEN = {"id": 2, "phone": None, "town": "Linz"}
SOURCES = {
    "records": jr.from_items,
    "table": lambda rows: jr.from_arrow(pa.Table.from_pylist(rows)),
}


class People:
    def __init__(self, kind, directory):
        if kind == "delta":
            place = {"url": directory / "people"}
            self._read = jr.read_delta(place["url"])
        else:
            place = {"table": "lake.people", "catalog": directory}
            self._read = jr.read_iceberg(**place)
        self.write = partial(getattr(jr.Dataset, f"write_{kind}"), inline=True, **place)
        self.merge = partial(self.write, mode="merge", on="id")

    def rows(self):
        return self._read.sort("id").collect(inline=True)


@pytest.fixture(params=["delta", "iceberg"])
def people(request, tmp_path):
    table = People(request.param, tmp_path)
    table.write(jr.from_items([ANN, BEN]))
    return table


@pytest.fixture
def delta(tmp_path):
    table = People("delta", tmp_path)
    table.write(jr.from_items([ANN, BEN]))
    return table


@pytest.mark.parametrize("on_error", ["fail", "skip"])
@pytest.mark.parametrize("source", SOURCES.values(), ids=SOURCES)
def test_column_that_all_new_rows_lack_is_not_erased(people, source, on_error):
    with pytest.raises(jr.TaskError, match=r"'phone'.*id=1"):
        people.merge(source([{"id": 1, "town": "Wels"}]), on_error=on_error)
    assert people.rows() == [ANN, BEN]


def test_renamed_and_added_columns_are_not_erased(people):
    with pytest.raises(jr.TaskError, match="'phone'"):
        people.merge(jr.from_items([{"id": 1, "mobile": "777", "town": "Graz"}]), schema_mode="merge")
    people.merge(jr.from_items([ANN | {"tags": ["new"]}]), schema_mode="merge")
    with pytest.raises(jr.TaskError, match="'tags'"):
        people.merge(jr.from_items([ANN]))
    assert people.rows() == [ANN | {"tags": ["new"]}, BEN | {"tags": None}]


def test_partition_column_is_not_erased(tmp_path):
    table = People("delta", tmp_path)
    table.write(jr.from_items([ANN]), partition_by="town")
    with pytest.raises(jr.TaskError, match="'town'"):
        table.merge(jr.from_items([{"id": 1, "phone": "777"}]))


def test_lacking_column_is_accepted_where_no_value_is_lost(delta):
    changes = [{"id": 1, "gone": True}, {"id": 2, "town": "Wels"}, {"id": 3, "town": "Enns"}]
    delta.merge(jr.from_items(changes), delete_if="gone")
    assert delta.rows() == [BEN | {"town": "Wels"}, {"id": 3, "phone": None, "town": "Enns"}]


def test_older_change_erases_nothing(delta):
    delta.merge(jr.from_items([{"id": 1, "town": "Enns"}]), sequence_by="town")
    assert delta.rows() == [ANN, BEN]


def test_named_column_is_erased(delta):
    moved = {"id": 1, "town": "Wels"}
    types = {"id": "int64", "phone": "string", "town": "string"}
    for rows, options in [
        (jr.from_items([moved | {"phone": None}]), {}),
        (jr.from_items([moved], schema=types), {}),
        (jr.from_items([moved]), {"schema": types}),
        # Another task has the column.
        (jr.from_items([moved]).union(jr.from_items([BEN])), {}),
    ]:
        delta.merge(jr.from_items([ANN]))
        delta.merge(rows, **options)
        assert delta.rows() == [moved | {"phone": None}, BEN]


@pytest.mark.parametrize("kind", ["csv", "json"])
def test_selecting_a_column_that_the_new_files_lack_does_not_declare_it(delta, tmp_path, kind):
    path = tmp_path / f"moves.{kind}"
    path.write_text("id,town\n1,Wels\n" if kind == "csv" else json.dumps({"id": 1, "town": "Wels"}))
    read = partial(getattr(jr, f"read_{kind}"), path, incremental=True)
    with pytest.raises(jr.TaskError, match="'phone'"):
        delta.merge(read().select("id", "tel", "town").rename({"tel": "phone"}))
    delta.merge(read(types={"phone": "string"}).select("id", "phone", "town"))
    assert delta.rows()[0] == {"id": 1, "phone": None, "town": "Wels"}


def test_database_keeps_the_columns_that_the_new_rows_lack(tmp_path):
    merge = partial(jr.Dataset.write_database, url=f"sqlite:///{tmp_path}/db", table="people", mode="merge", on="id")
    merge(jr.from_items([ANN]).select(*ANN), inline=True)
    (tmp_path / "moves.csv").write_text("id,town\n1,Wels\n")
    merge(jr.read_csv(tmp_path / "moves.csv"), inline=True)
    with pytest.raises(jr.TaskError, match="'phone'"):
        merge(jr.from_items([{"id": 1, "town": "Enns"}]).select(*ANN), inline=True)
    with closing(sqlite3.connect(tmp_path / "db")) as connection:
        assert connection.execute("SELECT id, phone, town FROM people").fetchall() == [(1, "555", "Wels")]


@pytest.mark.parametrize("flag", [{"removed": True}, {"delted": 1}], ids=["true", "similar"])
def test_misspelled_delete_column_is_refused(delta, flag):
    with pytest.raises(jr.TaskError, match=r"delete_if.*'deleted'.*columns="):
        delta.merge(jr.from_items([{"id": 1} | flag, BEN]), delete_if="deleted", schema_mode="merge")
    assert delta.rows() == [ANN, BEN]


def test_new_csv_files_must_have_or_declare_the_delete_column(delta, tmp_path):
    (tmp_path / "new.csv").write_text("id,phone,town,member\n1,555,Graz,true\n")
    merge = partial(delta.merge, delete_if="deleted", schema_mode="merge")
    with pytest.raises(jr.SpecError, match="delete_if"):
        merge(jr.read_csv(tmp_path / "new.csv", incremental=True))
    merge(jr.read_csv(tmp_path / "new.csv", incremental=True, types={"deleted": "bool"}))
    assert delta.rows()[0] == ANN | {"member": True}


def test_night_without_deletions_is_accepted(delta, tmp_path):
    delta.merge(jr.from_items([ANN | {"town": "Wels"}]), delete_if="deleted")
    (tmp_path / "new.json").write_text(json.dumps(BEN | {"member": True}))
    declared = jr.read_json(tmp_path / "new.json", columns=[*BEN, "member", "deleted"])
    delta.merge(declared, delete_if="deleted", schema_mode="merge")
    assert [(row["town"], row["member"]) for row in delta.rows()] == [("Wels", None), ("Linz", True)]
