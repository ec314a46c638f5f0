"""Incremental reads of tables that real Spark appends to, compacts, changes and rolls back."""

import math
from functools import partial
from pathlib import Path

import pyarrow as pa
import pytest

import jobrunner as jr
from tests.support.formats.tables import KINDS, Lake
from tests.support.programs.spark import TABLES_PYTHON, needs_spark, run_spark, table_settings

pytestmark = [pytest.mark.extended, pytest.mark.timeout(1800), needs_spark(TABLES_PYTHON)]

PROPERTIES = {
    "delta": "'delta.enableDeletionVectors'='true', 'delta.columnMapping.mode'='name'",
    "iceberg": "'write.delete.mode'='merge-on-read', 'commit.manifest.min-count-to-merge'='2'",
}
SPELLINGS = {
    "delta": {"compact": "optimize {table}", "roll back": "restore table {table} to version as of 1"},
    "iceberg": {
        "compact": "call lake.system.rewrite_data_files(table => '{table}', options => map('rewrite-all', 'true'))",
        "roll back": "call lake.system.rollback_to_snapshot('{table}', {first})",
    },
}
CREATE = [
    "create table {table} (n long, day string) using {kind} partitioned by (day) tblproperties ({properties})",
    "insert into {table} values (1, 'mon'), (2, 'mon')",
    "insert into {table} values (3, 'tue')",
]
APPEND = "insert into {table} values (4, 'tue'), (5, 'tue')"
INSERT = "merge into {table} t using (select 6L n, 'tue' day) s on t.n = s.n when not matched then insert *"
# What happens to each table after its first load.
CHANGES = {
    "compacted": [APPEND, "compact", INSERT, "alter table {table} rename column day to weekday"],
    "deleted": ["delete from {table} where day = 'mon'", APPEND, "delete from {table} where n = 4"],
    "updated": ["update {table} set n = 9 where n = 1"],
    "restored": ["roll back", APPEND],
    "replaced": ["create or replace table {table} using {kind} as select 7L n, 'sun' day", APPEND],
}
PROGRAM = """
for name, statements in STATEMENTS.items():
    table = f"delta.`{HOME}/{name}`" if KIND == "delta" else f"lake.shop.{name}"
    for statement in statements:
        first = "{first}" in statement and spark.table(f"{table}.history").sort("made_current_at").first().snapshot_id
        spark.sql(statement.format(table=table, kind=KIND, properties=PROPERTIES, first=first))
"""


@pytest.mark.parametrize("kind", KINDS)
def test_tables_that_spark_maintains(kind: str, tmp_path: Path) -> None:
    def run(changes: dict[str, list[str]]) -> None:
        statements = {name: [SPELLINGS[kind].get(one, one) for one in own] for name, own in changes.items()}
        constants = f"STATEMENTS, KIND, PROPERTIES, HOME = {(statements, kind, PROPERTIES[kind], str(tmp_path))!r}"
        catalog = {"type": "jdbc", "uri": f"jdbc:sqlite:{tmp_path}/catalog.db", "warehouse": str(tmp_path)}
        run_spark(TABLES_PYTHON, constants + PROGRAM, tmp_path, table_settings(catalog))

    def load(name: str, on_changed: str = "fail") -> list[dict[str, object]]:
        if kind == "delta":
            new = jr.read_delta(tmp_path / name, incremental=True, on_changed=on_changed)
        else:
            catalog = {"name": "lake", "uri": f"sqlite:///{tmp_path}/catalog.db"}
            new = jr.read_iceberg(f"shop.{name}", catalog=catalog, incremental=True, on_changed=on_changed)
        new.write_delta(tmp_path / f"{name}-copy", mode="append", schema_mode="merge", inline=True)
        return sorted(jr.open_output(tmp_path / f"{name}-copy"), key=lambda row: row["n"])

    run(dict.fromkeys(CHANGES, CREATE))
    for name in CHANGES:
        assert [row["n"] for row in load(name)] == [1, 2, 3]
    run(CHANGES)
    assert load("compacted")[3:] == [{"n": number, "day": None, "weekday": "tue"} for number in (4, 5, 6)]
    with pytest.raises(jr.SpecError, match=r"(?i)deleted by .*\(delete\).*\(delete\)"):
        load("deleted")
    # 4 was appended and then deleted.
    assert [row["n"] for row in load("deleted", "skip")] == [1, 2, 3, 5]
    for name, problem in {"updated": "has changed", "restored": "was rolled back", "replaced": "replaced"}.items():
        with pytest.raises(jr.SpecError, match=f" {problem}"):
            load(name, "skip")


@pytest.mark.parametrize("kind", KINDS)
def test_spark_goes_on_with_a_table_that_jobrunner_has_compacted(kind: str, tmp_path: Path) -> None:
    def run(*statements: str) -> None:
        properties = PROPERTIES[kind].replace("'name'", "'none'")
        constants = f"STATEMENTS, KIND, PROPERTIES, HOME = {({'t': statements}, kind, properties, str(tmp_path))!r}"
        catalog = {"type": "jdbc", "uri": f"jdbc:sqlite:{tmp_path}/catalog.db", "warehouse": str(tmp_path)}
        run_spark(TABLES_PYTHON, constants + PROGRAM, tmp_path, table_settings(catalog))

    name, format, upkeep = str(tmp_path / "t"), jr.Delta(), "describe history {table}"
    if kind == "iceberg":
        name, format = "shop.t", jr.Iceberg(catalog={"name": "lake", "uri": f"sqlite:///{tmp_path}/catalog.db"})
        upkeep = "call lake.system.expire_snapshots('{table}', timestamp '2999-01-01 00:00:00')"
    run(*CREATE, APPEND, INSERT, "delete from {table} where n in (1, 4)")
    assert jr.compact(name, format).files_added == 1
    run(upkeep, "delete from {table} where n = 3", "insert into {table} select sum(n), 'wed' from {table}")
    assert sorted(row["n"] for row in jr.open_output(name, format=format)) == [2, 5, 6, 13]


def test_spark_finds_and_keeps_rows_with_nan(tmp_path: Path) -> None:
    catalog = {"name": "lake", "uri": f"sqlite:///{tmp_path}/catalog.db", "warehouse": str(tmp_path)}
    late_nan = jr.from_arrow(pa.table({"score": [1.5] * 200_000 + [math.nan]}))
    settings = {"shuffle.buffer_bytes_max": 1 << 20}
    tables = {}
    for name in ("written", "compacted"):
        tables[f"delta.`{tmp_path / name}`"] = (str(tmp_path / name), jr.Delta)
        tables[f"lake.shop.{name}"] = (f"shop.{name}", partial(jr.Iceberg, catalog=catalog))

    program = []
    for table, (name, format) in tables.items():
        late_nan.write(name, format(), inline=True, mappers=1, settings=settings)
        if name.endswith("compacted"):
            assert jr.compact(name, format()).files_added == 1
        program += [
            f"assert str(spark.sql('select max(score) from {table}').first()[0]) == 'nan'",
            f"assert spark.sql('select * from {table} where score > 10').count() == 1",
            f"spark.sql('delete from {table} where score < 10')",
        ]

    jdbc = {"type": "jdbc", "uri": f"jdbc:sqlite:{tmp_path}/catalog.db", "warehouse": str(tmp_path)}
    run_spark(TABLES_PYTHON, "\n".join(program), tmp_path, table_settings(jdbc))

    for name, format in tables.values():
        (row,) = jr.read(name, format=format()).collect()
        assert math.isnan(row["score"])


def test_advice_to_rewrite_with_another_engine_leads_to_the_right_table(tmp_path: Path) -> None:
    delta = Lake("delta", tmp_path)
    iceberg = Lake("iceberg", tmp_path)
    delta.write([{"n": 1}])
    (entry,) = Path(delta.name, "_delta_log").glob("*.json")
    entry.write_text(entry.read_text().replace("part-", "part%2D"))

    iceberg.write([{"day": "a", "n": 1}], partition_by=["day"])
    iceberg.table().update_spec().remove_field("day").commit()
    iceberg.table().update_schema().delete_column("day").commit()

    for lake in (delta, iceberg):
        with pytest.raises(jr.SpecError, match="engine"):
            lake.submit("overwrite")

    statements = [
        f"insert overwrite delta.`{delta.name}` values (1)",
        f"call default.system.rewrite_data_files(table => '{iceberg.name}', options => map('rewrite-all', 'true'))",
    ]
    jdbc = {"type": "jdbc", "uri": f"jdbc:sqlite:{tmp_path}/catalog.db", "warehouse": iceberg.root}
    settings = {name.replace("catalog.lake", "catalog.default"): value for name, value in table_settings(jdbc).items()}
    run_spark(TABLES_PYTHON, f"for statement in {statements}: spark.sql(statement)", tmp_path, settings)

    for lake in (delta, iceberg):
        assert lake.read() == [{"n": 1}]
        lake.write([{"n": 2}], "overwrite")
        assert lake.read() == [{"n": 2}]
