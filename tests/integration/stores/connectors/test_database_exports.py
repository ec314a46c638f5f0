"""Awkward values pass through real databases as text, with the commands and options that the documentation lists."""

import ast
import json
import shutil
import sqlite3
import subprocess
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import jobrunner as jr
from tests.support.programs.spark import FILES_PYTHON, needs_spark, run_spark
from tests.support.stores.mariadb import mariadb
from tests.support.stores.postgres import postgres

NOTES = [None, "", " ", " both ends ", "call\nback", "ends\n", "\r", "a\r\nb", "a\tb", "a,b", 'say "hi"', '"', '12"']
NOTES += [
    "C:\\new\\table",
    "\\",
    "\\\\",
    "ends\\\n",
    '\\"',
    "\\N",
    "\\.",
    "NULL",
    "'it's'",
    "\b\f\v\x1a",
    "Müller 😀",
    "#",
]
ROWS = [{"id": number, "note": note} for number, note in enumerate(NOTES)]
FORMATS_PAGE = Path(__file__).parents[4] / "docs/reference/formats.md"


class Recipe:
    """A program's row in the documentation. Its files are in the working directory."""

    def __init__(self, program: str) -> None:
        (line,) = [line for line in FORMATS_PAGE.read_text().splitlines() if line.startswith(f"| {program} |")]
        self.export, options, self.load = (cell.strip(" `") for cell in line.split("|")[2:5])
        keywords = [] if options == "None" else ast.parse(f"f({options})", mode="eval").body.keywords
        self.options = {keyword.arg: ast.literal_eval(keyword.value) for keyword in keywords}

    def check_export(self, path: str | Path) -> None:
        exported = jr.read_csv(str(path), **self.options)
        assert exported.sort("id").collect(inline=True) == ROWS
        assert exported.map(dict).sort("id").collect(inline=True, mappers=7) == ROWS


def with_notes(changes: dict[str | None, str | None]) -> list[tuple[int, str | None]]:
    return [(number, changes.get(note, note)) for number, note in enumerate(NOTES)]


def write_part(rows: list[dict[str, Any]]) -> None:
    jr.from_items(rows).write_csv("output", mode="overwrite", inline=True, mappers=1)
    (part,) = Path("output").glob("*.csv")
    shutil.copy(part, "part.csv")


@pytest.fixture(autouse=True)
def part(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_part(ROWS)


def test_postgresql() -> None:
    psycopg = pytest.importorskip("psycopg")
    with postgres() as server, psycopg.connect(server.url, autocommit=True) as connection:

        def psql(command: str) -> None:
            subprocess.run([server.programs / "psql", "--no-psqlrc", server.url, "--command", command], check=True)

        as_csv, as_text = Recipe("PostgreSQL"), Recipe("PostgreSQL, as text")
        connection.execute("CREATE TABLE t (id int, note text)")
        psql(as_csv.load)
        assert connection.execute("SELECT * FROM t ORDER BY id").fetchall() == with_notes({})

        psql(as_csv.export)
        as_csv.check_export("t.csv")
        psql(as_text.export)
        as_text.check_export("t.tsv")

        # With one column, a line could be the marker that ends the data.
        connection.execute("DROP TABLE t; CREATE TABLE t (note text)")
        write_part([{"note": note} for note in NOTES])
        psql(as_csv.load)
        assert [note for (note,) in connection.execute("SELECT * FROM t")] == NOTES


def test_mariadb() -> None:
    pymysql = pytest.importorskip("pymysql")
    recipe = Recipe("MariaDB")
    with mariadb() as socket, pymysql.connect(unix_socket=socket, database="test") as connection:
        database_directory = Path(socket).with_name("test")
        cursor = connection.cursor()
        cursor.execute("CREATE TABLE t (id int, note text) CHARACTER SET utf8mb4")
        cursor.executemany("INSERT INTO t VALUES (%s, %s)", with_notes({}))
        cursor.execute(recipe.export)
        recipe.check_export(database_directory / "t.tsv")

        shutil.copy("part.csv", database_directory)
        cursor.execute("DELETE FROM t")
        cursor.execute(recipe.load)
        cursor.execute("SELECT * FROM t ORDER BY id")
        assert list(cursor) == with_notes({"": None, "NULL": None})


@pytest.mark.skipif(not shutil.which("sqlite3"), reason="needs the command sqlite3")
def test_sqlite() -> None:
    recipe = Recipe("SQLite")
    with closing(sqlite3.connect("t.db", isolation_level=None)) as connection:
        connection.execute("CREATE TABLE t (id int, note text)")
        connection.executemany("INSERT INTO t VALUES (?, ?)", with_notes({}))
        subprocess.run(recipe.export, shell=True, check=True)
        recipe.check_export("t.csv")

        connection.execute("DELETE FROM t")
        subprocess.run(recipe.load, shell=True, check=True)
        assert connection.execute("SELECT * FROM t ORDER BY id").fetchall() == with_notes({None: ""})


def test_duckdb() -> None:
    recipe = Recipe("DuckDB")
    with pytest.importorskip("duckdb").connect() as connection:
        connection.execute("CREATE TABLE t (id int, note text)")
        connection.execute(recipe.load)
        assert connection.execute("SELECT * FROM t ORDER BY id").fetchall() == with_notes({})

        connection.execute(recipe.export)
        recipe.check_export("t.csv")


@pytest.mark.extended
@needs_spark(FILES_PYTHON)
def test_spark(tmp_path: Path) -> None:
    recipe = Recipe("Spark")
    program = f"""
import json
t = spark.createDataFrame({with_notes({})!r}, "id long, note string")
{recipe.export}
with open("loaded.json", "w") as file:
    json.dump({recipe.load}.collect(), file)
"""
    run_spark(FILES_PYTHON, program, tmp_path, {})
    recipe.check_export("t.csv")
    assert list(map(tuple, json.loads(Path("loaded.json").read_text()))) == with_notes({"": None})
