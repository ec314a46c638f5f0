"""The bytes that jobs send between hosts with slow links, and their time. This needs root.

Four workers with two slots each, and the masters, get links of 5 Mbit/s. Input and output cost no traffic. A job's
*need* is what the workers must receive: the rows that change hosts, as Parquet with zstd. Its *limit* is the time for
that if all links were always full. Spark's time is left out, because its five JVMs lack CPUs here.
"""

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import chdir
from pathlib import Path
from random import Random
from typing import Any

from benchmarks.cluster.shaped_hosts import ISOLATED, OWN_ADDRESS, ShapedHosts, shell
from benchmarks.runner import peers
from benchmarks.runner.definition import Benchmark, Figures, Side, Trial

WORKERS = ["w0", "w1", "w2", "w3"]
MASTERS = ["m0", "m1", "m2"]
SLOTS = 2
MEGABITS = 5

_PARTS = 8  # Files of each input.
_SALES_PARTS = 48  # They stand for a large input, of which each slot gets several splits.

_SYLLABLE = "['ka','lo','mi','ne','ru','sta','ver','ing','tion','al','pre','con','de','ex','or','un']"
_WORD = " || ".join(f"{_SYLLABLE}[1 + (hash(i) // {16**place} % 16)::int]" for place in range(6))
LOG_LINE = """format('10.{}.{}.{} - [{}] GET /shop/item/{}?session={} HTTP/1.1 {} {} Mozilla/5.0 Firefox/{}.0',
    hash(i) % 4, hash(i, 1) % 256, hash(i, 2) % 256, timestamp '2026-01-01' + to_seconds(i // 9), hash(i, 3) % 50000,
    md5(i::text)[:12], if(hash(i, 4) % 20 = 0, 404, 200), hash(i, 5) % 90000, 120 + hash(i, 6) % 8)"""
_VISIT = """(hash(i) % 40000)::int as visitor, i as id, '/shop/item/' || hash(i, 1) % 50000 as page,
    md5(i::text)[:16] as session, ['web', 'android', 'ios'][1 + (hash(i, 2) % 3)::int] as device,
    (hash(i, 3) % 100000) / 100 as seconds"""

Jobs = dict[str, Callable[[str], object]]  # Each writes the output that it is given.


# --- data ------------------------------------------------------------------------------------------------------------


def generate(data: Path, visits: int) -> None:
    import duckdb

    from benchmarks.tables.tpch.data import generator_path

    def write_parts(name: str, query: str, *, parts: int = _PARTS) -> None:
        directory, extension = name.split(".")
        os.mkdir(directory)
        duckdb.sql(f"create or replace table rows as {query}")
        options = "(format csv, header false, delimiter '|')" if extension == "txt" else ""
        for part in range(parts):
            rows = f"from rows where rowid * {parts} // (select count(*) from rows) = {part}"
            duckdb.sql(f"copy ({rows}) to '{directory}/{part:02}.{extension}' {options}")

    customers = visits * 3 // 16
    with chdir(data):
        shell(f"{generator_path()} parquet --quiet -s {visits / 3_200_000} --tables lineitem,orders --output-dir tpch")
        write_parts("lineitem.parquet", "from 'tpch/lineitem.parquet'")
        write_parts("orders.parquet", "from 'tpch/orders.parquet'")
        write_parts("words.txt", f"select string_agg({_WORD}, ' ') from range({5 * visits}) t(i) group by i // 12")
        write_parts("logs.txt", f"select {LOG_LINE} from range({visits}) t(i)")
        write_parts("visits.json", f"select {_VISIT} from range({visits}) t(i)")
        emails = f"select i::int as customer, md5(i::text) as email from range({customers}) t(i)"
        write_parts("customers.parquet", emails)
        sales = f"select (hash(i) % {customers})::int as customer, i as id from range({3 * visits}) t(i)"
        write_parts("sales.parquet", sales, parts=_SALES_PARTS)
        Path("model.bin").write_bytes(Random(0).randbytes(10 * visits))
        Path("needs.json").write_text(json.dumps(_needs()))


def _needs() -> dict[str, float]:
    def lines_of(directory: str) -> str:
        options = "columns={'line': 'text'}, delim='|', header=false, auto_detect=false, filename=true"
        return f"read_csv('{directory}/*', {options})"

    words = f"select filename, unnest(string_split(line, ' ')) as word from {lines_of('words')}"
    counts = f"select word, count(*) from ({words}) group by filename, word order by filename, word"
    lineitem_bytes = _parquet_bytes("from 'lineitem/*.parquet'")
    moved_share = 1 - 1 / len(WORKERS)
    return {
        "word_count": moved_share * _parquet_bytes(counts),
        "sort_lines": moved_share * _parquet_bytes(f"select line from {lines_of('logs')}"),
        "sort_table": moved_share * lineitem_bytes,
        "join_tables": moved_share * (lineitem_bytes + _parquet_bytes("from 'orders/*.parquet'")),
        "group_records": moved_share * _parquet_bytes("from 'visits/*.json'"),
        "broadcast_join": (len(WORKERS) - 1) * _parquet_bytes("from 'customers/*.parquet'"),
        "shipped_file": len(WORKERS) * os.path.getsize("model.bin"),
    }


def _parquet_bytes(query: str) -> int:
    import duckdb
    import pyarrow as pa
    import pyarrow.parquet

    table = duckdb.sql(query).to_arrow_table()
    # A dictionary would make a column with many values larger.
    repetitive = [name for name in table.column_names if len(table[name].unique()) < 3_000]
    sink = pa.BufferOutputStream()
    pyarrow.parquet.write_table(table, sink, compression="zstd", use_dictionary=repetitive)
    return sink.tell()


# --- jobs ------------------------------------------------------------------------------------------------------------


def count_words(line: str) -> list[tuple[str, int]]:
    return [(word, 1) for word in line.split()]


def first_page(visitor: int, visits: Iterable[dict[str, Any]]) -> Iterator[tuple[int, str]]:
    yield visitor, min(visits, key=lambda visit: visit["id"])["page"]


def wait_for_all_workers(directory: str) -> None:
    """Return once each worker has run a task, as it would in a longer job."""
    os.makedirs(f"{directory}/{os.uname().nodename}", exist_ok=True)
    while len(os.listdir(directory)) < len(WORKERS):
        time.sleep(0.05)


def _start_jobrunner(hosts: ShapedHosts, data: Path) -> Jobs:
    import jobrunner as jr

    command = f"{sys.executable} -m jobrunner"
    addresses = " ".join(f"--address={hosts.addresses[name]}:7100" for name in MASTERS)
    shell(f"""{command} cluster certificates {os.getcwd()}/tls > tls.toml
        {command} cluster init client --config=tls.toml --set=worker.slots={SLOTS} {addresses}""")
    for role, names in (("master --init", MASTERS), ("worker", WORKERS)):
        for number, name in enumerate(names):
            home = shutil.copytree("client", name)
            hosts.start(name, *f"{command} {role} --config={home}/cluster.toml --id={number}".split())

    client = jr.Client.from_dir("client")
    while len(client.cluster().workers) < len(WORKERS):
        time.sleep(0.2)

    def read(name: str) -> jr.Dataset:
        return jr.read_parquet(data / name)

    def shipped_file(output: str) -> None:
        def size(number: int) -> Iterator[tuple[int, int]]:
            wait_for_all_workers(f"{output}-workers")
            yield number, os.path.getsize("model.bin")

        jr.Job(map=size, files=[data / "model.bin"]).run(items=range(64), output=output, mappers=64, cluster=client)

    word_count = jr.Job(map=count_words, reduce=jr.Sum())
    by_visitor = jr.Job(map=lambda visit: [(visit["visitor"], visit)], reduce=first_page, input_format="jsonl")
    joined = read("lineitem").join(read("orders"), on="l_orderkey", right_on="o_orderkey", broadcast=False)
    sales = read("sales").join(read("customers"), on="customer")
    return {
        "warm_up": lambda output: jr.from_items(range(64)).map(str).write_text(output, mappers=64, cluster=client),
        "word_count": lambda output: word_count.run(input=data / "words", output=output, cluster=client),
        "sort_lines": lambda output: jr.read_text(data / "logs").sort().write_text(output, cluster=client),
        "sort_table": lambda output: read("lineitem").sort("l_partkey").write_parquet(output, cluster=client),
        "join_tables": lambda output: joined.write_parquet(output, cluster=client),
        "group_records": lambda output: by_visitor.run(input=data / "visits", output=output, cluster=client),
        "broadcast_join": lambda output: sales.write_parquet(output, mappers=_SALES_PARTS, cluster=client),
        "shipped_file": shipped_file,
    }


def _start_spark(hosts: ShapedHosts, data: Path) -> Jobs:
    from pyspark.sql import functions

    # The JVMs share a few CPUs.
    os.environ["JAVA_TOOL_OPTIONS"] = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC"
    os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    url = f"spark://{hosts.addresses['m0']}:7077"
    deploy = "spark-class org.apache.spark.deploy"
    hosts.start("m0", *f"{deploy}.master.Master --host {hosts.addresses['m0']}".split())
    for name in WORKERS:
        hosts.start(name, *f"{deploy}.worker.Worker -c {SLOTS} -m 2g -d {os.getcwd()}/{name} {url}".split())

    slots = SLOTS * len(WORKERS)
    settings = {
        "spark.master": url,
        "spark.driver.host": OWN_ADDRESS,
        "spark.driver.bindAddress": OWN_ADDRESS,
        "spark.executorEnv.PYTHONPATH": os.environ["PYTHONPATH"],
        "spark.cores.max": slots,
        "spark.sql.shuffle.partitions": slots,
        "spark.scheduler.minRegisteredResourcesRatio": 1,
        "spark.scheduler.maxRegisteredResourcesWaitingTime": "300s",
    }
    spark = peers.spark_session(settings)
    context = spark.sparkContext

    def read(name: str):
        return spark.read.parquet(str(data / name))

    def broadcast_join(output: str) -> None:
        spark.conf.set("spark.sql.files.maxPartitionBytes", "4m")
        read("sales").join(functions.broadcast(read("customers")), "customer").write.parquet(output)

    def shipped_file(output: str) -> None:
        model = context.broadcast((data / "model.bin").read_bytes())
        numbers = context.parallelize(range(64), 64)
        numbers.map(lambda _: wait_for_all_workers(f"{output}-workers") or len(model.value)).saveAsTextFile(output)

    counts = context.textFile(str(data / "words")).flatMap(count_words).reduceByKey(int.__add__)
    visits = context.textFile(str(data / "visits")).map(json.loads).keyBy(lambda visit: visit["visitor"])
    first_pages = visits.groupByKey().flatMap(lambda group: first_page(*group))
    orders = read("orders").withColumnRenamed("o_orderkey", "l_orderkey").hint("merge")
    return {
        "warm_up": context.parallelize(range(64), 16).map(abs).saveAsTextFile,
        "word_count": counts.saveAsTextFile,
        "sort_lines": spark.read.text(str(data / "logs")).sort("value").write.text,
        "sort_table": read("lineitem").sort("l_partkey").write.parquet,
        "join_tables": read("lineitem").join(orders, "l_orderkey").write.parquet,
        "group_records": first_pages.saveAsTextFile,
        "broadcast_join": broadcast_join,
        "shipped_file": shipped_file,
    }


# --- measuring -------------------------------------------------------------------------------------------------------


def _measure(side: str, data: Path, output: Path) -> Figures:
    hosts = ShapedHosts([*MASTERS, *WORKERS], megabits=MEGABITS)
    jobs = _start_spark(hosts, data) if side == "spark" else _start_jobrunner(hosts, data)
    jobs["warm_up"](os.path.abspath("warm-up"))

    sizes = {}
    times = {}
    for name, need in json.loads((data / "needs.json").read_text()).items():
        bytes_before = hosts.received_bytes(WORKERS)
        started = time.perf_counter()
        jobs[name](str(output / name))
        limit_s = 8 * need / (len(WORKERS) * MEGABITS * 1e6)
        times[f"{name}: time ÷ limit"] = (time.perf_counter() - started) / limit_s
        sizes[f"{name}: bytes ÷ need"] = (hosts.received_bytes(WORKERS) - bytes_before) / need
    return sizes if side == "spark" else sizes | times


def main() -> None:
    side, data, output = sys.argv[1:]
    os.mkdir(output)
    Path("network.json").write_text(json.dumps(_measure(side, Path(data), Path(output))))


def _run_isolated(side: str, trial: Trial) -> Figures:
    program = f"from {__name__} import main; main()"
    subprocess.run([*ISOLATED, sys.executable, "-c", program, side, trial.data, trial.output], check=True)
    return json.loads(Path("network.json").read_text())


def with_jobrunner(trial: Trial) -> Figures:
    return _run_isolated("jobrunner", trial)


def with_spark(trial: Trial) -> Figures:
    return _run_isolated("spark", trial)


def rows_of_each_job(trial: Trial) -> dict[str, int]:
    from pyarrow.parquet import read_metadata

    def rows_in(part: Path) -> int:
        return read_metadata(part).num_rows if part.suffix == ".parquet" else part.read_bytes().count(b"\n")

    names = json.loads((trial.data / "needs.json").read_text())
    return {name: sum(map(rows_in, (trial.output / name).glob("part-*"))) for name in names}


BENCHMARK = Benchmark(
    workloads=["all"],
    sides=[Side("jobrunner", with_jobrunner), Side("Spark", with_spark, peers.SPARK)],
    unit="visits",
    size=320_000,
    tiny_size=16_000,
    rounds=1,
    generate=generate,
    answer=rows_of_each_job,
)
