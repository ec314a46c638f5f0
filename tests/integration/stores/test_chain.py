"""Files to a raw table, to a clean table, to PostgreSQL, night after night. A plain Python model checks each night.

Rows come late, twice or with a wrong type, columns appear, nights are skipped, tables are compacted, checks fail, and
submitters, workers and masters are killed. JOBRUNNER_CHAIN_SEED chooses other nights.
"""

import json
import os
import random
import time
import uuid
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import jobrunner as jr
from jobrunner.lakehouse.commit.directory import open_directory
from jobrunner.testing.local import LocalCluster
from tests.support.clusters.crash_cluster import SETTINGS, cluster_for
from tests.support.docs.documentation import ROOT, read
from tests.support.formats.tables import Lake, Process, Row
from tests.support.stores.databases import Db
from tests.support.stores.postgres import postgres

VICTIMS = ("submitter", "worker", "leader", "publisher")

# Of the steps without a victim. They take much less CPU time.
INLINE_SHARE = 0.75

COLUMNS = ("id", "shop", "cents", "updated")


class Model:
    """The files that arrive, and what the tables must then hold."""

    def __init__(self, chance: random.Random) -> None:
        self.columns = list(COLUMNS)
        self.shops = {"Oslo", "Rome"}
        self.raw: list[Row] = []
        self.bad = 0
        self._chance = chance
        self._clock = 0
        self._in_transit: dict[int, list[Row]] = defaultdict(list)  # By the night of their arrival.

    def arrivals(self, night: int, events: set[str]) -> list[Row]:
        chance = self._chance
        if "new column" in events:
            self.columns.append(f"extra_{night}")
        for _ in range(chance.randrange(30)):
            self._in_transit[night + chance.choice([0, 0, 1, 5])].append(self._change(night))
        rows = [self._change(night), *self._in_transit.pop(night, [])]
        rows += chance.choices(self.raw + rows, k=3)
        if "unknown shop" in events:
            rows.append(self._change(night) | {"shop": f"Shop {night}"})
        self.raw += rows
        if "bad row" in events:
            rows.append(self._change(night) | {"cents": "free"})
            self.bad += 1
        chance.shuffle(rows)
        return rows

    def _change(self, night: int) -> Row:
        chance = self._chance
        self._clock += 1
        row: Row = {name: chance.randrange(1000) for name in self.columns}
        row["id"] = chance.randrange(20 + 3 * night)
        row["shop"] = chance.choice(sorted(self.shops))
        return row | {"updated": self._clock, "deleted": chance.random() < 0.15}

    def unknown_shops(self) -> set[str]:
        return {row["shop"] for row in self.raw} - self.shops

    def orders(self) -> list[Row]:
        latest = {row["id"]: row for row in sorted(self.raw, key=lambda row: row["updated"])}
        return [row | {"shop": row["shop"].upper()} for _, row in sorted(latest.items()) if not row["deleted"]]


@dataclass
class Pipeline:
    """The three steps. `where` has the option that chooses a cluster, or none."""

    landing: str
    raw: Lake
    clean: Lake
    database: str

    def load(self, night: int, **where: Any) -> None:
        format = self.raw.format(mode="append", schema_mode="merge", on_error="keep")
        jr.read_json(self.landing, incremental=True).write(self.raw.name, format, job_id=f"night-{night}", **where)

    def refine(self, night: int, shops: list[str], *, rows: int, fails: bool, **where: Any) -> None:
        new = jr.read(self.raw.name, self.raw.format(), incremental=True)
        checks = {"known shop": new.join(jr.from_items([{"shop": shop} for shop in shops]), on="shop", how="anti")}
        checks["each row once"] = new.aggregate(rows=jr.Count()).filter(jr.col("rows") != rows)
        orders = new.with_columns(shop=jr.col("shop").str.to_uppercase())
        format = self.clean.format(mode="merge", on="id", sequence_by="updated", schema_mode="merge")
        write = partial(orders.write, self.clean.name, format, checks=checks, job_id=f"night-{night}", **where)
        if fails:
            with pytest.raises(jr.JobrunnerError, match="known shop"):
                write()
        else:
            write()

    def publish(self, night: int, **where: Any) -> None:
        orders = jr.read(self.clean.name, self.clean.format())
        orders.write_database(
            self.database,
            "orders",
            mode="merge",
            on="id",
            delete_if="deleted",
            min_rows=1,
            job_id=f"night-{night}",
            **where,
        )


def _loudly(step: Callable[[], None]) -> None:
    try:
        step()
    except jr.JobrunnerError as error:
        # `Process` would not print it.
        raise AssertionError from error


class Saboteur:
    """Runs steps and kills their processes. Only a step whose submitter was killed gets a second try."""

    def __init__(self, cluster: LocalCluster, failpoints: Path, chance: random.Random) -> None:
        self.kills = Counter[str]()
        self._cluster = cluster
        self._failpoints = failpoints
        self._chance = chance
        self._usual_s = 1.0

    def run(self, step: Callable[..., None], victim: str | None) -> None:
        on_cluster = partial(step, cluster=self._cluster.directory)
        if victim is not None:
            self._disturb(on_cluster, victim)
        elif self._chance.random() < INLINE_SHARE:
            step(inline=True)
        else:
            started = time.monotonic()
            on_cluster()
            self._usual_s = time.monotonic() - started

    def _disturb(self, step: Callable[[], None], victim: str) -> None:
        self.kills[victim] += 1
        moment = self._chance.choice(["before", "after"])
        armed = [self._failpoints / f"{output}.publish.{moment}" for output in ("table", "database")]
        for path in armed if victim == "publisher" else ():
            path.write_text("kill")
        with Process(partial(_loudly, step)) as submitter:
            # A new process also has to import.
            time.sleep(self._chance.uniform(0, 1.5) * self._usual_s)
            if victim == "worker":
                self._cluster.kill_worker(self._chance.randrange(2))
            elif victim == "leader":
                self._cluster.kill_leader()
            if victim != "submitter":
                assert submitter.wait() == 0
        for path in armed:
            path.unlink(missing_ok=True)
        self._cluster.start_missing()
        if victim == "submitter":
            step()


def plan_events(nights: int, chance: random.Random) -> list[set[str]]:
    """Return what happens in each night. Everything happens at least once, in a night that is not skipped."""
    events = [set[str]() for _ in range(nights)]
    shares = {"skipped": 0.1, "new column": 0.03, "unknown shop": 0.1, "bad row": 0.2, "compaction": 0.1}
    for name, share in shares.items():
        candidates = [night for night in range(1, nights - 1) if "skipped" not in events[night]]
        for night in chance.sample(candidates, k=max(1, round(share * nights))):
            events[night].add(name)
    return events


def run_nights(nights: int, pipeline: Pipeline, saboteur: Saboteur, chance: random.Random) -> None:
    model = Model(chance)
    database = Db(pipeline.database)
    published: list[Row] = []
    refined = 0

    events = plan_events(nights, chance)
    steps = 3 * sum("skipped" not in own for own in events)
    victims: list[str | None] = [*VICTIMS] * max(1, steps // 20)
    victims += [None] * (steps - len(victims))
    chance.shuffle(victims)

    for night, own in enumerate(events):
        print(f"night {night}: {sorted(own)}, next victims: {victims[:3]}", flush=True)
        lines = [json.dumps(row) + "\n" for row in model.arrivals(night, own)]
        for part in (lines[::2], lines[1::2]):
            open_directory(pipeline.landing).put(f"{chance.getrandbits(64):x}.json", "".join(part).encode())
        if "new column" in own:
            database.run(f"ALTER TABLE orders ADD {model.columns[-1]} bigint")

        if "skipped" not in own:
            saboteur.run(partial(pipeline.load, night), victims.pop(0))
            for lake in (pipeline.raw, pipeline.clean) if "compaction" in own else ():
                jr.compact(lake.name, format=lake.format())
            unknown = model.unknown_shops()
            rows = len(model.raw) - refined
            refine = partial(pipeline.refine, night, sorted(model.shops), rows=rows, fails=bool(unknown))
            saboteur.run(refine, victims.pop(0))
            saboteur.run(partial(pipeline.publish, night), victims.pop(0))
            if not unknown:
                published = model.orders()
                refined = len(model.raw)
            model.shops |= unknown

            # The merges would hide a row that was loaded twice.
            assert sorted(row["updated"] for row in pipeline.raw.rows()) == sorted(row["updated"] for row in model.raw)

        found = database.run(f"SELECT {', '.join(model.columns)} FROM orders ORDER BY id")
        assert found == [tuple(map(row.get, model.columns)) for row in published]

    assert len(list(jr.open_output(pipeline.raw.location, name="bad_records"))) == model.bad
    assert set(saboteur.kills) == set(VICTIMS)


@pytest.mark.timeout(7200)
@pytest.mark.usefixtures("no_credentials")
@pytest.mark.parametrize(
    ("nights", "raw", "clean", "store"),
    [
        (5, "iceberg", "delta", "s3"),
        (20, "delta", "iceberg", "s3"),
        (200, "delta", "iceberg", "disk"),
        (200, "iceberg", "delta", "disk"),
    ],
)
@pytest.mark.extended
def test_database_equals_the_model_after_each_night(
    nights: int, raw: str, clean: str, store: str, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    root = str(tmp_path)
    if store == "s3":
        root = f"s3://test/{uuid.uuid4().hex}"
        for name, value in request.getfixturevalue("seaweed_server").env.items():
            request.getfixturevalue("monkeypatch").setenv(name, value)
    chance = random.Random(os.environ.get("JOBRUNNER_CHAIN_SEED", raw))
    failpoints = tmp_path / "failpoints"
    failpoints.mkdir()
    environment = {"JOBRUNNER_FAILPOINTS_DIR": str(failpoints)}
    with postgres() as server, cluster_for(tmp_path, SETTINGS, slots=1, env=environment) as cluster:
        pipeline = Pipeline(
            landing=f"{root}/landing",
            raw=Lake(raw, tmp_path, f"{root}/lake", table="raw"),
            clean=Lake(clean, tmp_path, f"{root}/lake", table="clean"),
            database=server.url,
        )
        run_nights(nights, pipeline, Saboteur(cluster, failpoints, chance), chance)


@pytest.mark.timeout(900)
@pytest.mark.extended
def test_documented_pipeline_loads_real_flights(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("SSL_CERT_FILE")  # See tests/conftest.py.
    with postgres() as server:
        read(ROOT / "docs/pipeline.md", tmp_path, {"postgresql://ann@db.example.com/app": server.url})
        totals = Db(server.url).run("SELECT count(*), sum(arr_delay), sum(canceled::int) FROM flights")
    flights = [line.split(",") for line in (tmp_path / "landing/2013-01-02.csv").read_text().splitlines()[1:]]
    minutes = sum(int(flight[8]) for flight in flights if flight[8] != "NA")
    assert totals == [(len(flights), minutes, sum(flight[3] == "NA" for flight in flights))]
