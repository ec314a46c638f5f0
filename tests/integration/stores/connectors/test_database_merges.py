"""Merges into PostgreSQL and SQLite, as the drivers read them back. test_database_commits.py has the faults."""

import math
import os
import random
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import date, datetime, time
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

import numpy as np
import psycopg
import pyarrow as pa
import pytest

import jobrunner as jr
from jobrunner.support.errors import JobrunnerError, SpecError
from jobrunner.testing.local import wait_until
from tests.support.stores.databases import Db, new_database
from tests.support.stores.postgres import Postgres, postgres

only_postgresql = pytest.mark.parametrize("db", ["postgresql"], indirect=True)
INLINE: dict[str, Any] = {"inline": True, "settings": {"attempt.failures_max": 1}}


@pytest.fixture(scope="module")
def server() -> Iterator[Postgres]:
    with postgres(path=os.environ.get("JOBRUNNER_PGVECTOR_BIN")) as server:
        yield server


@pytest.fixture(params=["postgresql", "sqlite"])
def db(request: pytest.FixtureRequest, tmp_path: Path) -> Db:
    return new_database(request.param, tmp_path, lambda: request.getfixturevalue("server"))


def merge(db: Db, new: Any, on: Any = "id", **options: Any) -> tuple[int, int, int]:
    """Merge a dataset or a dict of columns, and return how many rows were inserted, updated and deleted."""
    if isinstance(new, dict):
        new = jr.from_arrow(pa.table(new))
    report = new.write_database(db.url, "t", mode="merge", on=on, **INLINE, **options).report
    return report.rows_inserted, report.rows_updated, report.rows_deleted


def test_nights_agree_with_model(db: Db) -> None:
    rng = random.Random(1)
    names = ["id", 'a "{shop}" $1 %s', "place", "own", "gone"]
    model: dict[tuple[Any, ...], tuple[Any, ...]] = {}

    for night in range(6):
        changes = {}
        for _ in range(40):
            version = (rng.randrange(12), rng.choice("aA"), rng.choice([None, 1, 2, night + 8]))
            changes[version] = (*version, rng.choice([None, "", "x"]), rng.choice([None, False, True]))

        before = dict(model)
        best = {row[:2]: row for row in sorted(changes.values(), key=lambda row: row[2] or 0)}
        for key, row in best.items():
            if key not in model or (row[2] or 0) >= (model[key][2] or 0):
                model[key] = row[:4]
                if row[4]:
                    del model[key]

        rows = [dict(zip(names, row, strict=True)) for row in [*changes.values()] * 2]
        new = jr.from_items(rows).select(*names) if night % 2 else jr.from_arrow(pa.Table.from_pylist(rows))
        counts = merge(db, new, names[:2], sequence_by="place", delete_if="gone", mappers=3)
        assert {row[:2]: row for row in db.run("SELECT * FROM t")} == model
        updated = sum(model.get(key, row) != row for key, row in before.items())
        assert counts == (len(model.keys() - before), updated, len(before.keys() - model))

    assert merge(db, new.filter(jr.col("id") < 0), names[:2], delete_if="gone") == (0, 0, 0)
    assert db.leftovers() == []


def test_other_columns_and_references_stay(db: Db, tmp_path: Path) -> None:
    db.run(
        "CREATE TABLE t (id integer PRIMARY KEY, zip text NOT NULL, note json, tier text DEFAULT 'basic')",
        "CREATE TABLE orders (customer integer REFERENCES t)",
        "INSERT INTO t VALUES (1, '01', '[]', 'gold'), (2, '02', '[]', 'gold')",
        "INSERT INTO orders VALUES (1)",
    )
    (tmp_path / "new.csv").write_text("id,zip,gone\n1,07,\n2,02,\n3,03,\n")
    for _ in range(2):
        assert merge(db, jr.read_csv(tmp_path / "new.csv"), delete_if="gone", job_id="monday") == (1, 1, 0)
    assert merge(db, {"id": [1, 2], "note": ["[]", "{}"]}) == (0, 1, 0)
    with pytest.raises(JobrunnerError, match=r"(?i)foreign key"):
        merge(db, {"id": [1, 2], "gone": [True, True]}, delete_if="gone")
    assert db.run("SELECT zip, tier FROM t ORDER BY id") == [("07", "gold"), ("02", "gold"), ("03", "basic")]


@pytest.mark.parametrize("action", ["NO ACTION", "CASCADE"])
def test_row_moves_from_deleted_parent_to_new_one(db: Db, action: str) -> None:
    db.run(
        f"CREATE TABLE t (id int PRIMARY KEY, parent int REFERENCES t ON DELETE {action}, name text UNIQUE, n int)",
        "INSERT INTO t VALUES (1, NULL, 'root', 0), (2, 1, 'leaf', 7)",
    )
    new = {"id": [1, 2, 3], "parent": [None, 3, None], "name": [None, "leaf", "root"], "gone": [True, False, False]}
    assert merge(db, new, delete_if="gone") == (1, 1, 1)
    assert db.run("SELECT * FROM t ORDER BY id") == [(2, 3, "leaf", 7), (3, None, "root", None)]


def test_index_compares_keys_and_bytes_compare_values(db: Db) -> None:
    caseless = "text COLLATE NOCASE"
    if not db.is_sqlite:
        caseless = "citext"
        db.run("CREATE EXTENSION citext")
    db.run(f"CREATE TABLE t (id {caseless} UNIQUE, name {caseless})", "INSERT INTO t VALUES ('a', 'ann')")
    assert merge(db, {"id": ["A"], "name": ["Ann"]}, sequence_by="name") == (0, 0, 0)
    assert merge(db, {"id": ["A"], "name": ["Ann"]}) == (0, 1, 0)
    with pytest.raises(JobrunnerError, match="occurs twice"):
        merge(db, {"id": ["a", "A"]})
    assert merge(db, {"id": ["A"], "gone": [True]}, delete_if="gone") == (0, 0, 1)


@pytest.mark.parametrize(
    ("db", "declared", "stored", "new"),
    [
        ("postgresql", "float8", "NaN", [math.nan, 1.0]),
        ("sqlite", "DECIMAL TEXT(5,1)", "9.0", [Decimal("9.5"), Decimal("10.0")]),
        ("sqlite", "DATETIME", "2026-01-01T08:00", [datetime(2026, 1, 1, 7), datetime(2026, 1, 1, 9)]),
    ],
    indirect=["db"],
)
def test_sequence_is_ordered_by_value(db: Db, declared: str, stored: str, new: list[Any]) -> None:
    db.run(f"CREATE TABLE t (id int UNIQUE, seq {declared}, n int)", f"INSERT INTO t VALUES (1, '{stored}', 0)")
    merge(db, {"id": [1, 1], "seq": new, "n": [1, 2]}, sequence_by="seq")
    assert db.run("SELECT n FROM t") == [(2,)]


@pytest.mark.ci_cases("sqlite")
def test_doubtful_merge_changes_nothing(db: Db) -> None:
    db.run("CREATE TABLE t (id integer PRIMARY KEY, seq int, n int)", "CREATE UNIQUE INDEX few ON t (n) WHERE n > 9")
    twice = {"id": [1, 1], "seq": [5, 5]}
    for new, options, message in [
        (twice, {}, "id=1 occurs twice"),
        (twice | {"n": [1, None]}, {"sequence_by": "seq"}, "id=1 tie"),
        (twice | {"gone": [True, None]}, {"sequence_by": "seq", "delete_if": "gone"}, "id=1 tie"),
        ({"id": [1, None], "n": [1, 2]}, {}, "'n': 2.*None for the key 'id'"),
        ({"n": [1]}, {"on": "n"}, "CREATE UNIQUE INDEX"),
        ({"n": [1]}, {}, "on= names 'id'"),
        ({"id": [1]}, {"on": ()}, "needs the key columns"),
        ({"id": [1]}, {"delete_if": "gone"}, "delete_if= names 'gone'"),
        (jr.from_items([{"id": 1, "gone": "no"}]).select("id", "gone"), {"delete_if": "gone"}, "booleans"),
        (jr.from_items([{"id": 1}]), {}, "select"),
        ({"id": [1], "seq": ["a"], "other": [1], "n": [b"b"]}, {}, "'seq'.*'other'.*'n'"),
    ]:
        with pytest.raises(JobrunnerError, match=message):
            merge(db, new, **options)
    assert db.run("SELECT * FROM t") == [] and db.leftovers() == []


@only_postgresql
def test_merge_waits_for_uncommitted_row(db: Db) -> None:
    db.run("CREATE TABLE t (id int, n int, UNIQUE (id) INCLUDE (n)) PARTITION BY RANGE (id)")
    db.run("CREATE TABLE rest PARTITION OF t DEFAULT")
    with db.connection() as application, ThreadPoolExecutor() as pool:

        def commit() -> None:
            wait_until(lambda: db.run("SELECT 1 FROM pg_locks WHERE NOT granted"), what="the merge to wait")
            application.execute("COMMIT")

        application.execute("BEGIN; INSERT INTO t VALUES (1, 1)")
        pool.submit(commit)
        assert merge(db, {"id": [1], "n": [2]}) == (0, 1, 0)


@only_postgresql
def test_merges_share_one_pooled_connection(db: Db, server: Postgres) -> None:
    with server.pooled(db.url, mode="transaction") as url:
        assert [merge(Db(url), {"id": [1], "n": [n]}) for n in (1, 2)] == [(1, 0, 0), (0, 1, 0)]


@only_postgresql
def test_missing_privilege_is_refused_early(db: Db) -> None:
    db.run("CREATE TABLE t (id int UNIQUE)", "CREATE USER loader", "GRANT INSERT ON t TO loader")
    with pytest.raises(SpecError, match="SELECT and UPDATE"):
        merge(Db(db.url.replace("postgres@", "loader@")), {"id": [1]})


@only_postgresql
@pytest.mark.parametrize(("kind", "precision"), [("public.vector", np.float32), ("extra.halfvec", np.float16)])
@pytest.mark.ci_cases("public.*")
def test_pgvector_columns_are_lists_of_floats(db: Db, kind: str, precision: Any) -> None:
    if not db.run("SELECT 1 FROM pg_available_extensions WHERE name = 'vector'"):
        pytest.skip("pgvector is not installed")
    db.run("CREATE SCHEMA extra", f"CREATE EXTENSION vector SCHEMA {kind.partition('.')[0]}")
    db.run(f"CREATE TABLE t (id int UNIQUE, v {kind}(3))")
    vector = [1 / 3, -2, 1e-5]
    rows = [{"id": 1, "v": vector}, {"id": 2, "v": None}]
    jr.from_items(rows).write_database(db.url, "t", mode="append", **INLINE)
    stored = jr.read_database(db.url, "t")
    rounded = np.array(vector, precision)
    assert [row["v"] for row in stored.collect(inline=True)] == [rounded.tolist(), None]
    tensors = pa.FixedShapeTensorArray.from_numpy_ndarray(rounded.reshape(1, 3))
    arrays = jr.from_items([{"id": 1, "v": rounded}]).select("id", "v")
    for same in (stored, arrays, {"id": [1], "v": tensors}, {"id": [1], "v": [str(vector)]}):
        assert merge(db, same) == (0, 0, 0)
    for bad, message in [([1.0], "must have 3 numbers"), ([1.0, None, 2.0], "cannot hold None")]:
        with pytest.raises(JobrunnerError, match=message):
            merge(db, {"id": [1], "v": [bad]})


@pytest.mark.parametrize("db", ["sqlite"], indirect=True)
@pytest.mark.parametrize("stored", ["2026-01-02T09:00:00", "2026-01-02 09:00:00.000000"])
def test_time_in_another_spelling_does_not_double_its_key(db: Db, stored: str) -> None:
    db.run("CREATE TABLE t (id int, at datetime, n int, UNIQUE (id, at))", f"INSERT INTO t VALUES (1, '{stored}', 0)")
    key = ["id", "at"]
    nine = datetime(2026, 1, 2, 9)
    with pytest.raises(JobrunnerError, match=f"at={stored}.* another spelling"):
        merge(db, {"id": [1], "at": [nine], "n": [1]}, key)
    assert merge(db, {"id": [2], "at": [nine], "n": [1]}, key) == (1, 0, 0)
    assert merge(db, {"id": [1], "at": [stored], "n": [1]}, key) == (0, 1, 0)


@only_postgresql
def test_generated_key_is_refused_with_a_fix_that_works(db: Db) -> None:
    db.run("CREATE TABLE t (id integer GENERATED ALWAYS AS IDENTITY PRIMARY KEY)")
    with pytest.raises(SpecError, match="GENERATED BY DEFAULT"):
        merge(db, {"id": [1]})
    db.run("ALTER TABLE t ALTER id SET GENERATED BY DEFAULT")
    assert merge(db, {"id": [1]}) == (1, 0, 0)


@pytest.mark.parametrize("db", ["sqlite"], indirect=True)
@pytest.mark.parametrize(
    ("declared", "stored", "new"),
    [
        ("datetime", "1767312000", datetime(2026, 1, 2)),
        ("text", "1767312000000", datetime(2026, 1, 2)),
        ("date", "'2026-01-02 00:00:00'", date(2026, 1, 2)),
        ("time", "'09:00:00.000000'", time(9)),
        ("char(32)", f"'{'AB' * 16}'", UUID("ab" * 16)),
        ("blob", f"x'{'AB' * 16}'", UUID("ab" * 16)),
    ],
)
def test_new_values_tell_which_spellings_are_equal(db: Db, declared: str, stored: str, new: object) -> None:
    db.run(f"CREATE TABLE t (id {declared} PRIMARY KEY)", f"INSERT INTO t VALUES ({stored})")
    with pytest.raises(JobrunnerError, match="spelling"):
        merge(db, jr.from_items([{"id": new}]).select("id"))
    assert merge(db, {"id": list(db.run("SELECT id FROM t")[0])}) == (0, 0, 0)


@pytest.mark.parametrize("db", ["sqlite"], indirect=True)
def test_times_in_a_text_column_are_ordered_as_times(db: Db) -> None:
    db.run("CREATE TABLE t (id integer PRIMARY KEY, at text) STRICT", "INSERT INTO t VALUES (1, '2026-01-02T08:00Z')")
    assert merge(db, {"id": [1], "at": [datetime(2026, 1, 2, 7)]}, sequence_by="at") == (0, 0, 0)
    assert merge(db, {"id": [1], "at": [datetime(2026, 1, 2, 9)]}, sequence_by="at") == (0, 1, 0)


@only_postgresql
def test_application_can_update_the_row_that_it_has_locked(db: Db) -> None:
    db.run("CREATE TABLE t (id int PRIMARY KEY, n int, sold int)", "INSERT INTO t VALUES (1, 0, 0)")
    with ThreadPoolExecutor() as pool, psycopg.connect(db.url) as application:
        application.execute("SELECT * FROM t FOR UPDATE")
        merging = pool.submit(merge, db, {"id": [1], "n": [5]})
        wait_until(lambda: db.run("SELECT 1 FROM pg_locks WHERE NOT granted"))
        assert not db.run("SELECT 1 FROM pg_locks WHERE NOT granted AND locktype <> 'relation'")
        application.execute("UPDATE t SET sold = 1")
    assert merging.result() == (0, 1, 0) and db.run("SELECT * FROM t") == [(1, 5, 1)]


@only_postgresql
def test_rows_that_a_trigger_routes_to_child_tables_are_merged(db: Db) -> None:
    route = "IF new.id < 10 THEN INSERT INTO low VALUES (new.*); ELSE INSERT INTO high VALUES (new.*); END IF"
    db.run(
        "CREATE TABLE t (id int PRIMARY KEY, n int)",
        "CREATE TABLE low (PRIMARY KEY (id)) INHERITS (t)",
        "CREATE TABLE high (note text, UNIQUE (id) INCLUDE (n)) INHERITS (low)",
        f"CREATE FUNCTION route() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN {route}; RETURN NULL; END'",
        "CREATE TRIGGER route BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION route()",
        "INSERT INTO t VALUES (1, 0), (2, 0), (11, 0), (12, 0)",
    )
    changes = {"id": [1, 2, 3, 11, 12, 13], "n": [5] * 6, "gone": [True, False, False] * 2}
    assert merge(db, changes, delete_if="gone") == (2, 2, 2)
    assert merge(db, changes, delete_if="gone") == (0, 0, 0)
    assert db.run("SELECT tableoid::regclass::text, id, n FROM t ORDER BY id") == [
        ("low", 2, 5), ("low", 3, 5), ("high", 12, 5), ("high", 13, 5)
    ]  # fmt: skip

    offered = jr.from_arrow(pa.table({"id": [2, 12, 14], "n": [6] * 3}))
    offered.skip_existing(jr.read_database(db.url, "t"), on="id").write_database(db.url, "t", mode="append", **INLINE)
    assert db.run("SELECT id FROM t WHERE n = 6") == [(14,)]


@only_postgresql
def test_each_row_of_a_key_in_several_child_tables_has_its_own_sequence(db: Db) -> None:
    db.run("CREATE TABLE t (id int PRIMARY KEY, n int)", "CREATE TABLE archive (PRIMARY KEY (id)) INHERITS (t)")
    db.run("INSERT INTO t VALUES (1, 9), (2, 9)", "INSERT INTO archive VALUES (1, 0), (2, 0)")
    assert merge(db, {"id": [1, 2], "n": [5, 5], "gone": [True, False]}, sequence_by="n", delete_if="gone") == (0, 1, 1)
    assert db.run("SELECT * FROM t ORDER BY id, n") == [(1, 9), (2, 5), (2, 9)]


@only_postgresql
def test_rows_in_nested_partitions_are_merged(db: Db) -> None:
    db.run(
        "CREATE TABLE t (id int PRIMARY KEY, n int) PARTITION BY RANGE (id)",
        "CREATE TABLE low PARTITION OF t FOR VALUES FROM (0) TO (10) PARTITION BY LIST (id)",
        "CREATE TABLE lowest PARTITION OF low DEFAULT",
        "CREATE TABLE high PARTITION OF t DEFAULT",
        "INSERT INTO t VALUES (1, 0), (11, 0)",
    )
    assert merge(db, {"id": [1, 11, 12], "n": [5] * 3, "gone": [True, False, False]}, delete_if="gone") == (1, 1, 1)
    assert db.run("SELECT * FROM t ORDER BY id") == [(11, 5), (12, 5)]


@only_postgresql
@pytest.mark.parametrize(
    ("definition", "message"),
    [
        ("CREATE TABLE t (LIKE base INCLUDING ALL); CREATE TABLE history () INHERITS (t)", "history, which inherits"),
        ("CREATE TABLE t (LIKE base INCLUDING ALL); CREATE TABLE old (UNIQUE (id, n)) INHERITS (t)", "old, which"),
        ("CREATE TABLE t (LIKE base INCLUDING ALL); CREATE FOREIGN TABLE far () INHERITS (t) SERVER s", "far, which"),
        ("CREATE FOREIGN TABLE t (id int) SERVER s", "t is a view, a foreign table"),
        ("CREATE VIEW t AS SELECT * FROM base", "t is a view"),
        ("CREATE MATERIALIZED VIEW t AS SELECT * FROM base; CREATE UNIQUE INDEX ON t (id)", "t is a view"),
        ("CREATE TABLE t (LIKE base INCLUDING ALL); ALTER TABLE t ENABLE ROW LEVEL SECURITY", "t has row-level"),
        (
            "CREATE TABLE t (LIKE base INCLUDING ALL); CREATE RULE keep AS ON DELETE TO t DO INSTEAD NOTHING",
            "rule keep",
        ),
    ],
    ids=["history", "wider-index", "foreign-child", "foreign", "view", "materialized", "policies", "rule"],
)
@pytest.mark.ci_cases("*history*", "*policies*")
def test_table_with_rows_that_a_merge_cannot_match_is_refused_before_the_job(
    db: Db, definition: str, message: str
) -> None:
    role = db.url.rpartition("/")[2]
    db.run("CREATE FOREIGN DATA WRAPPER w", "CREATE SERVER s FOREIGN DATA WRAPPER w")
    db.run(
        "CREATE TABLE base (id int PRIMARY KEY, n int)", definition, f"CREATE USER {role}", f"GRANT ALL ON t TO {role}"
    )
    with pytest.raises(SpecError, match=message):
        merge(Db(db.url.replace("postgres@", f"{role}@")), {"id": [1], "gone": [True]}, delete_if="gone")
    assert "_jobrunner_jobs" not in db.tables()


@only_postgresql
def test_trigger_keeps_the_history_that_a_rule_cannot(db: Db) -> None:
    db.run("CREATE TABLE t (id int PRIMARY KEY, n int)", "CREATE TABLE history (LIKE t)", "INSERT INTO t VALUES (1, 5)")
    db.run("CREATE RULE audit AS ON UPDATE TO t DO ALSO INSERT INTO history VALUES (old.*)")
    with pytest.raises(SpecError, match="the rule audit"):
        merge(db, {"id": [1], "n": [6]})
    body = "BEGIN INSERT INTO history VALUES (old.*); RETURN NULL; END"
    db.run("DROP RULE audit ON t", f"CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS '{body}'")
    db.run("CREATE TRIGGER audit AFTER UPDATE ON t FOR EACH ROW EXECUTE FUNCTION audit()")
    assert merge(db, {"id": [1], "n": [6]}) == (0, 1, 0)
    assert db.run("SELECT t.n, history.n FROM t, history") == [(6, 5)]


@only_postgresql
def test_keys_are_compared_in_the_collation_of_the_index(db: Db) -> None:
    db.run("CREATE COLLATION any_case (provider = icu, locale = 'und-u-ks-level2', deterministic = false)")
    db.run("CREATE TABLE t (id text COLLATE any_case, n int)", "INSERT INTO t VALUES ('a', 0), ('A', 0)")
    db.run('CREATE UNIQUE INDEX ON t (id COLLATE "C") INCLUDE (n)')
    assert merge(db, {"id": ["a", "b", "B"], "n": [1, 2, 3]}) == (2, 1, 0)
    assert merge(db, {"id": ["b"], "gone": [True]}, delete_if="gone") == (0, 0, 1)


@pytest.mark.ci_cases("sqlite")
def test_advice_of_each_error_leads_to_the_right_table(db: Db) -> None:
    db.run("CREATE TABLE t (id int, seq int)")
    new = jr.from_items([{"id": 1, "seq": 5, "n": 1}, {"id": 1, "seq": 5, "n": 2}, {"id": None, "seq": 5, "n": 3}])

    with pytest.raises(SpecError, match="CREATE UNIQUE INDEX") as refusal:
        merge(db, {"id": [1]})
    db.run(re.findall("CREATE UNIQUE INDEX[^;]*", str(refusal.value))[0])

    with pytest.raises(SpecError, match=r"select\(\)"):
        merge(db, new)
    new = new.select("id", "seq", "n")

    with pytest.raises(JobrunnerError, match="add the column"):
        merge(db, new.limit(1))
    db.run("ALTER TABLE t ADD n int")

    with pytest.raises(JobrunnerError, match="None for the key"):
        merge(db, new)
    new = new.filter(jr.col("id").is_not_null())

    with pytest.raises(JobrunnerError, match=r"sequence_by=.*distinct"):
        merge(db, new)
    assert merge(db, new.distinct("id")) == (1, 0, 0)

    with pytest.raises(JobrunnerError, match="tells them apart"):
        merge(db, new, sequence_by="seq")
    merge(db, new, sequence_by="n")
    assert db.run("SELECT * FROM t") == [(1, 5, 2)]


@pytest.mark.parametrize("db", ["sqlite"], indirect=True)
def test_negative_zero_is_stored_as_the_decimal_zero(db: Db) -> None:
    db.run("CREATE TABLE t (id int UNIQUE, amount DECIMAL TEXT(5,1))")
    merge(db, {"id": [1], "amount": [-0.0]})
    assert db.run("SELECT id FROM t WHERE amount = '0.0'") == [(1,)]
