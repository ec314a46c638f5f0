"""The merge of a job's rows into a table, inside the transaction that publishes them. Other writers are locked out.

    staged rows ─► a temporary table ─► the latest row of each key ─► DELETE, UPDATE where a value differs, INSERT

The database compares the keys, because only it knows which values its index treats as equal. `INSERT ... ON CONFLICT`
would need values for required columns even to update a row, and would consume a sequence number for each existing row.
"""

from collections.abc import Iterable, Sequence

from jobrunner.connectors.database.address import quoted
from jobrunner.connectors.database.commit.session import MISSING_ROWS, DatabaseSession, MergeSteps, column_list
from jobrunner.connectors.database.writing.parts import RowBlock, TargetColumn
from jobrunner.data.formats.merge_rule import MergeRule
from jobrunner.lakehouse.commit.terms import key_conflict
from jobrunner.support.errors import SpecError
from jobrunner.support.failpoints import failpoint


def key_terms(session: DatabaseSession, rule: MergeRule) -> list[str]:
    """Return an SQL expression for each key column, with the collation of the unique index. Raises SpecError."""
    for index in session.unique_indexes():
        if index.keys() == set(rule.on):
            return [index[name] for name in rule.on]
    name = quoted("_".join([session.table.name, *rule.on]))
    create = f"CREATE UNIQUE INDEX {name} ON {session.table.sql} ({', '.join(map(quoted, rule.on))})"
    raise SpecError(f"on: {session.table} has no unique index on exactly {', '.join(rule.on)}; run: {create};")


def check_keys_are_new(
    session: DatabaseSession, key: Sequence[str], columns: Sequence[TargetColumn], blocks: Iterable[RowBlock]
) -> None:
    """Raise SpecError if the table has the key of a row that is to be appended after `skip_existing`."""
    if not set(key) <= {column.name for column in columns}:
        return
    scratch_table = session.create_scratch_table(columns)
    session.insert(scratch_table, columns, blocks)
    new_rows = scratch_table.sql

    session.exclude_other_jobs()
    # Text compares as in a dataset, whatever the column's own equality ignores.
    terms = ", ".join(f"CAST({quoted(name)} AS text) COLLATE {session.binary_collation}" for name in key)
    not_null = " AND ".join(f"{quoted(name)} IS NOT NULL" for name in key)
    common = f"SELECT {terms} FROM {new_rows} WHERE {not_null} INTERSECT SELECT {terms} FROM {session.table.sql}"
    for values in session.run(f"{common} LIMIT 1"):
        raise key_conflict(session.table, dict(zip(key, values, strict=True)))
    session.run(f"DROP TABLE {new_rows}")


class SqlMerge:
    """A merge of rows with these `columns`. In the SQL, `given` is a new row and `stored` is a row of the table."""

    def __init__(self, session: DatabaseSession, rule: MergeRule, columns: Sequence[TargetColumn]) -> None:
        self._session = session
        self._rule = rule  # Per key (`on`), the greatest `sequence_by` wins. A true `delete_if` deletes the key.
        self._columns = columns
        self._stored_columns = [column for column in columns if column.name != rule.delete_if]
        self._value_names = [quoted(column.name) for column in self._stored_columns if column.name not in rule.on]
        self._keys = key_terms(session, rule)
        self._keys_match = " AND ".join(f"stored.{term} = given.{term}" for term in self._keys)
        self._new_rows = session.temporary_table.sql

    def apply(self, blocks: Iterable[RowBlock]) -> MergeSteps[int]:
        """Change the table, and return the row counts. Raises SpecError, and the driver's errors."""
        session = self._session
        selected = column_list(self._stored_columns)
        if self._rule.delete_if is not None:
            selected += f", false AS {quoted(self._rule.delete_if)}"
        session.run(f"CREATE TABLE {self._new_rows} AS SELECT {selected} FROM {session.table.sql} LIMIT 0")
        session.insert(session.temporary_table, self._columns, blocks)
        session.run(f"ANALYZE {self._new_rows}")
        self._deduplicate()
        self._check_key_formats()
        failpoint("database.merge.decided")
        counts = session.run_merge(self._statements(), missing=self._missing_rows_sql())
        session.run(f"DROP TABLE {self._new_rows}")
        return counts

    def _deduplicate(self) -> None:
        """Leave one new row for each key. Raises SpecError if the choice would depend on their order."""
        session = self._session
        key = self._key_sql("given")
        key_as_text = ", ".join(f"min(CAST(given.{term} AS text))" for term in self._keys)
        duplicate_keys = session.run(
            f"SELECT {key_as_text} FROM {self._new_rows} AS given GROUP BY {key} HAVING count(*) > 1 LIMIT 1"
        )
        if not duplicate_keys:
            return

        if self._rule.sequence_by is None:
            fix = 'name the column that decides with sequence_by="column", or remove the duplicates with distinct()'
            raise SpecError(f"the key {self._key_text(duplicate_keys[0])} occurs twice in the new rows; {fix}")

        row_id = session.row_id
        ranked = f"""(
            SELECT {row_id} AS own, first_value({row_id}) OVER by_key AS winner, rank() OVER by_key AS place
            FROM {self._new_rows} AS given
            WINDOW by_key AS (PARTITION BY {key} ORDER BY {self._sequence_sql("given")} DESC NULLS LAST)) AS ranked"""
        tied = session.run(f"""
            SELECT {key_as_text} FROM {self._new_rows} AS given JOIN {ranked} ON given.{row_id} = ranked.own
                JOIN {self._new_rows} AS best ON best.{row_id} = ranked.winner
            WHERE ranked.place = 1 AND ranked.own <> ranked.winner
                AND ({self._differs_from("best")} OR {self._deletion_sql("given")} <> {self._deletion_sql("best")})
            GROUP BY {key} LIMIT 1""")
        if tied:
            raise SpecError(
                f"two new rows with the key {self._key_text(tied[0])} tie in {self._rule.sequence_by!r}, but differ; "
                "remove one, or choose a sequence_by that tells them apart"
            )

        session.run(f"DELETE FROM {self._new_rows} WHERE {row_id} IN (SELECT own FROM {ranked} WHERE own <> winner)")

    def _check_key_formats(self) -> None:
        """Raise SpecError if a key seems new only because the table stores its time or UUID in another text format."""
        session = self._session
        columns = {column.name: column for column in self._columns}
        terms = list(map(session.canonical_term, self._keys, (columns[name] for name in self._rule.on)))
        if terms == self._keys:
            return
        table = session.table.sql
        canonical = ", ".join(terms)
        key_as_text = ", ".join(f"CAST({term} AS text)" for term in self._keys)
        unmatched = session.run(f"""
            SELECT {key_as_text} FROM {table} WHERE ({canonical}) IN (
                SELECT {canonical} FROM {self._new_rows} AS given
                WHERE NOT EXISTS (SELECT 1 FROM {table} AS stored WHERE {self._keys_match}))
            LIMIT 1""")
        if unmatched:
            raise SpecError(
                f"{session.table} has the key {self._key_text(unmatched[0])}, and a new row has that value in another "
                "spelling, which would not match; convert the new values to the table's spelling"
            )

    def _statements(self) -> MergeSteps[str]:
        table = self._session.table.sql
        is_deletion = self._deletion_sql("given")
        new_row_wins = self._keys_match
        if self._rule.sequence_by is not None:
            stored_sequence = self._sequence_sql("stored")
            new_row_wins += f" AND ({stored_sequence} IS NULL OR {self._sequence_sql('given')} >= {stored_sequence})"

        delete = ""
        if self._rule.delete_if is not None:
            delete = self._session.deletion_sql(self._keys, f"{new_row_wins} AND {is_deletion}")

        update = ""
        if self._value_names:
            update = f"""
                UPDATE {table} AS stored SET {", ".join(f"{name} = given.{name}" for name in self._value_names)}
                FROM {self._new_rows} AS given
                WHERE {new_row_wins} AND NOT {is_deletion} AND {self._differs_from("stored")}"""

        # The sort finds all missing rows before the first is inserted. Otherwise a query plan made for an empty table
        # might scan the growing table once for each row.
        insert = f"""
            INSERT INTO {table} ({column_list(self._stored_columns)})
            SELECT * FROM {MISSING_ROWS} ORDER BY {", ".join(self._keys)}"""
        return MergeSteps(delete=delete, update=update, insert=insert)

    def _missing_rows_sql(self) -> str:
        return f"""
            SELECT {column_list(self._stored_columns)} FROM {self._new_rows} AS given
            WHERE NOT {self._deletion_sql("given")}
                AND NOT EXISTS (SELECT 1 FROM {self._session.table.sql} AS stored WHERE {self._keys_match})"""

    def _key_sql(self, row: str) -> str:
        return ", ".join(f"{row}.{term}" for term in self._keys)

    def _key_text(self, key: Sequence[str]) -> str:
        return ", ".join(f"{name}={text:.100}" for name, text in zip(self._rule.on, key, strict=True))

    def _sequence_sql(self, row: str) -> str:
        (column,) = (column for column in self._columns if column.name == self._rule.sequence_by)
        return self._session.sort_term(f"{row}.{quoted(column.name)}", column)

    def _deletion_sql(self, row: str) -> str:
        if self._rule.delete_if is None:
            return "(1 = 0)"
        return f"coalesce({row}.{quoted(self._rule.delete_if)}, 1 = 0)"

    def _differs_from(self, row: str) -> str:
        given = [f"given.{name}" for name in self._value_names]
        return self._session.differs_sql(given, [f"{row}.{name}" for name in self._value_names])
