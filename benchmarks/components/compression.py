"""The bytes and the CPU time of each `shuffle.compression`, for TPC-H's `lineitem` and for lines of a log.

zstd pays off while a core's share of its link is slower than the break-even speed: the bits that zstd saves over LZ4,
divided by the time that it adds. For columns of numbers, it adds hardly any.
"""

import time
from pathlib import Path

from benchmarks.cluster.network import LOG_LINE
from benchmarks.cluster.shaped_hosts import shell
from benchmarks.runner.definition import Benchmark, Figures, Side, Trial

_FRAME_ROWS = 9_000


def generate(data: Path, rows: int) -> None:
    import duckdb

    from benchmarks.tables.tpch.data import generator_path

    duckdb.sql(f"copy (select {LOG_LINE} as line from range({rows}) t(i)) to '{data}/lines.parquet'")
    shell(f"{generator_path()} parquet --quiet -s {rows / 6_000_000} --tables lineitem --output-dir {data}")


def with_jobrunner(trial: Trial) -> Figures:
    import pyarrow as pa
    import pyarrow.parquet

    from jobrunner.engine.shuffle.files.batch_blocks import BatchEncoder, StoredRuns
    from jobrunner.engine.shuffle.files.runs import BytesRun

    table = pyarrow.parquet.read_table(trial.data / f"{trial.workload}.parquet")
    fields = [field.with_type(pa.string()) if field.type == pa.string_view() else field for field in table.schema]
    batches = table.cast(pa.schema(fields)).combine_chunks().to_batches(_FRAME_ROWS)

    sizes = {}
    times_ns = {}
    for compression in ("none", "lz4", "zstd"):
        encoder = BatchEncoder(compression, rows_max=_FRAME_ROWS, bytes_max=1 << 30)
        started_ns = time.process_time_ns()
        blocks = [b"".join(frame) for batch in batches for frame in encoder.encode(batch, [0, len(batch)])]
        runs = [BytesRun(block, "block", schemas=encoder.schemas) for block in blocks]
        rows = sum(map(len, StoredRuns(runs, progress=lambda: None)))
        times_ns[compression] = (time.process_time_ns() - started_ns) / rows
        sizes[compression] = sum(map(len, blocks)) / rows

    figures = {f"{trial.workload}, {name}: bytes per row": size for name, size in sizes.items()}
    figures |= {f"{trial.workload}, {name}: ns per row, both ways": time_ns for name, time_ns in times_ns.items()}
    if trial.workload == "lines":
        saved_bits = 8 * (sizes["lz4"] - sizes["zstd"])
        figures["lines: break-even, Mbit/s for each core"] = 1_000 * saved_bits / (times_ns["zstd"] - times_ns["lz4"])
    return figures


BENCHMARK = Benchmark(
    workloads=["lineitem", "lines"],
    sides=[Side("jobrunner", with_jobrunner)],
    unit="rows",
    size=3_000_000,
    tiny_size=60_000,
    generate=generate,
)
