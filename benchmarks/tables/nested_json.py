"""Questions about an archive of nested JSON events, for which no side is given a schema.

The events resemble those of a code host. Each has about 750 bytes: a common envelope, and a payload whose fields depend
on its type. The questions are of the kinds that JSONBench asks. Both sides write Parquet.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.runner import peers
from benchmarks.runner.definition import Benchmark, Side, Trial
from benchmarks.tables import shapes

# DuckDB's environment does not have it.
with suppress(ModuleNotFoundError):
    import jobrunner as jr

if TYPE_CHECKING:
    from jobrunner import Dataset, Expression

EVENTS = """
    select i::text as id, ['push', 'push', 'push', 'issue', 'review', 'star'][1 + (hash(i) % 6)::int] as type,
        {{'id': who, 'login': 'user' || who, 'url': 'https://code.example/users/' || md5(who::text)}} as actor,
        {{'id': place, 'name': 'team/repo' || place,
          'url': 'https://code.example/repos/' || md5(place::text)}} as repo,
        case type
            when 'push' then to_json({{'ref': 'refs/heads/main', 'size': 1 + i % 3, 'commits': [
                {{'sha': md5((i + n)::text), 'message': repeat('mend the build ', 1 + i % 9), 'lines': (i + n) % 300,
                  'author': {{'name': 'user' || (who + n),
                              'email': (who + n) || '@mail' || (who % 50) || '.example'}}}}
                for n in range(1 + i % 3)]}})
            when 'star' then to_json({{'action': 'started'}})
            else to_json({{'action': ['opened', 'closed'][1 + i % 2], 'issue': {{
                'number': i % 9000, 'title': md5(i::text), 'body': repeat('it fails at night ', i % 50),
                'comments': i % 12, 'user': {{'id': who + 1, 'login': 'user' || (who + 1), 'admin': false}},
                'labels': [{{'name': 'label' || ((i + n) % 40), 'color': 'ff00' || n}}
                           for n in range(i % 4)]}}}})
        end as payload,
        1767225600 + (hash(i, 3) % 2592000)::bigint as created
    from (select i, (hash(i, 1) % ({rows} // 10))::bigint as who,
              (hash(i, 2) % ({rows} // 20))::bigint as place
          from range({rows}) t(i))
"""

WORKLOADS: dict[str, shapes.Workload] = {}
workload = partial(shapes.workload, workloads=WORKLOADS)


def archive() -> Dataset:
    return jr.read_json("archive.json")


def field(column: str, *path: str) -> Expression:
    expression = jr.col(column)
    for name in path:
        expression = expression.struct.field(name)
    return expression


@workload("select type, count(*) as n from 'archive.json' group by all")
def by_type() -> Dataset:
    return archive().groupby("type").aggregate(n=jr.Count())


@workload("select type, count(*) as n, count(distinct actor.id) as users from 'archive.json' group by all")
def users() -> Dataset:
    events = archive().with_columns(user=field("actor", "id"))
    return events.groupby("type").aggregate(n=jr.Count(), users=jr.CountDistinct("user"))


@workload(
    "select repo.name as name, count(*) as n "
    "from 'archive.json' where payload.action = 'opened' group by all order by n desc, name desc limit 20"
)
def most_issues() -> Dataset:
    opened = archive().filter(field("payload", "action") == "opened").select(name=field("repo", "name"))
    return opened.groupby("name").aggregate(n=jr.Count()).sort(["n", "name"], descending=True).limit(20)


@workload(
    "select id, type, actor.login as login, repo.name as name, payload.issue.number as number, created "
    "from 'archive.json'"
)
def flatten() -> Dataset:
    return archive().select(
        "id",
        "type",
        "created",
        login=field("actor", "login"),
        name=field("repo", "name"),
        number=field("payload", "issue", "number"),
    )


@workload(
    "select c.author.name as name, sum(c.lines)::bigint as lines "
    "from (select unnest(payload.commits) c from 'archive.json') group by all"
)
def commits() -> Dataset:
    rows = archive().filter(jr.col("type") == "push").select(commit=field("payload", "commits")).explode("commit")
    rows = rows.select(name=field("commit", "author", "name"), lines=field("commit", "lines"))
    return rows.groupby("name").aggregate(lines=jr.Sum("lines"))


@workload(
    "select id, actor, repo, created "
    "from 'archive.json' qualify row_number() over (partition by actor.id order by created desc, id desc) = 1"
)
def last_event() -> Dataset:
    events = archive().with_columns(user=field("actor", "id"))
    return events.sort(["created", "id"], descending=True).distinct("user").select("id", "actor", "repo", "created")


def generate(data: Path, rows: int) -> None:
    import duckdb

    duckdb.sql(f"copy ({EVENTS.format(rows=rows)}) to '{data / 'archive.json'}'")


def with_jobrunner(trial: Trial) -> None:
    shapes.with_jobrunner(trial, WORKLOADS)


def with_duckdb(trial: Trial) -> None:
    shapes.with_duckdb(trial, WORKLOADS)


def answer(trial: Trial) -> object:
    return shapes.answer(trial, WORKLOADS)


BENCHMARK = Benchmark(
    workloads=list(WORKLOADS),
    sides=[Side("jobrunner", with_jobrunner), Side("DuckDB", with_duckdb, peers.DUCKDB)],
    unit="events",
    size=1_000_000,
    tiny_size=2_000,
    generate=generate,
    answer=answer,
)
