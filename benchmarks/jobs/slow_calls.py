"""A function that waits for a service, on eight slots: how busy they are, and what a restart repeats."""

import gzip
import json
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from benchmarks.runner import peers
from benchmarks.runner.definition import Benchmark, BenchmarkError, Figures, Launch, Samples, Side, Table, Trial

SLOTS = 8
_CALL_S = 0.02
_PARTITIONS = 10 * SLOTS  # What jobrunner chooses by itself.
_GZIP_FILES = 3
_SHOPS = 7
_SHARE_BEFORE_KILL = 0.7
_POLL_S = 0.05

_TITLES = {
    "row-group": "One Parquet row group",
    "gzip": "Three gzip files, then a grouping",
    "grouped": "After a grouping",
    "restart": "Calls repeated after a restart",
}
_CALLS_LOG = "calls.log"
_CALL_BYTES = 32


def generate(data: Path, rows: int) -> None:
    import pyarrow as pa
    import pyarrow.parquet as pq

    pq.write_table(pa.table({"id": range(rows)}), data / "ids.parquet")
    pq.write_table(pa.table({"id": [*range(rows)] * 3, "visits": [1] * rows * 3}), data / "visits.parquet")
    (data / "days").mkdir()
    for day in range(_GZIP_FILES):
        lines = (json.dumps({"id": id}) + "\n" for id in range(day, rows, _GZIP_FILES))
        (data / f"days/{day}.jsonl.gz").write_bytes(gzip.compress("".join(lines).encode()))


class LookUp:
    """The slow function, which logs when each call has begun and ended."""

    def __init__(self, trial: Trial) -> None:
        self._log = trial.output.with_name(_CALLS_LOG)

    def call(self, row: dict) -> dict[str, int]:
        began = time.time()
        time.sleep(_CALL_S)
        with open(self._log, "a") as log:
            log.write(f"{began:15.3f} {time.time():15.3f}\n")
        return {"shop": int(row["id"]) % _SHOPS, "price": int(row["id"])}


def with_jobrunner(trial: Trial) -> None:
    import jobrunner as jr

    if trial.workload == "gzip":
        rows = jr.read_json(trial.data / "days")
    elif trial.workload == "grouped":
        rows = jr.read_parquet(trial.data / "visits.parquet").groupby("id").aggregate(visits=jr.Sum("visits"))
    else:
        rows = jr.read_parquet(trial.data / "ids.parquet")

    prices = rows.map(LookUp(trial).call, expensive=True)
    if trial.workload == "gzip":
        prices = prices.groupby("shop").aggregate(price=jr.Sum("price"))
    prices.write_parquet(trial.output, slots=SLOTS, resume=True)


def with_pool(trial: Trial) -> None:
    import multiprocessing

    import pyarrow as pa
    import pyarrow.parquet as pq

    if trial.workload == "gzip":
        files = sorted((trial.data / "days").iterdir())
        rows = [json.loads(line) for file in files for line in gzip.decompress(file.read_bytes()).splitlines()]
    elif trial.workload == "grouped":
        rows = pq.read_table(trial.data / "visits.parquet").group_by("id").aggregate([("visits", "sum")]).to_pylist()
    else:
        rows = pq.read_table(trial.data / "ids.parquet").to_pylist()

    with multiprocessing.get_context("fork").Pool(SLOTS) as pool:
        prices = pa.Table.from_pylist(list(pool.imap(LookUp(trial).call, rows)))
    if trial.workload == "gzip":
        prices = prices.group_by("shop").aggregate([("price", "sum")]).rename_columns({"price_sum": "price"})
    trial.output.mkdir(exist_ok=True)
    pq.write_table(prices, trial.output / "prices.parquet")


def with_ray_data(trial: Trial) -> None:
    with peers.ray_data(SLOTS) as data:
        from ray.data.aggregate import Sum
        from ray.data.checkpoint import CheckpointConfig

        if trial.workload == "restart":
            checkpoints = str(trial.output.with_name("checkpoints"))
            config = CheckpointConfig(id_column="id", checkpoint_path=checkpoints)
            data.DataContext.get_current().checkpoint_config = config

        if trial.workload == "gzip":
            rows = data.read_json(str(trial.data / "days"))
        elif trial.workload == "grouped":
            rows = data.read_parquet(str(trial.data / "visits.parquet")).groupby("id").aggregate(Sum("visits"))
        else:
            rows = data.read_parquet(str(trial.data / "ids.parquet"))

        look_up = LookUp(trial).call
        # This kind of repartition needs no shuffle, which the checkpoint could not follow. The checkpoint needs the id.
        blocks = rows.repartition(target_num_rows_per_block=max(1, trial.size // _PARTITIONS))
        prices = blocks.map(lambda row: look_up(row) | {"id": row["id"]})
        if trial.workload == "gzip":
            prices = prices.groupby("shop").aggregate(Sum("price", alias_name="price"))
        prices.write_parquet(str(trial.output))


def with_dask(trial: Trial) -> None:
    import dask.dataframe
    import pandas as pd
    from distributed import Client

    look_up = LookUp(trial).call
    types = {"shop": "int64", "price": "int64"}

    def look_up_all(frame: pd.DataFrame) -> pd.DataFrame:
        return pd.DataFrame(map(look_up, frame.to_dict("records")), columns=list(types)).astype(types)

    # Threads suit a function that waits.
    with Client(processes=False, n_workers=1, threads_per_worker=SLOTS, dashboard_address=None):
        if trial.workload == "gzip":
            rows = dask.dataframe.read_json(f"{trial.data}/days/*.gz", compression="gzip")
        elif trial.workload == "grouped":
            rows = dask.dataframe.read_parquet(trial.data / "visits.parquet").groupby("id").sum().reset_index()
        else:
            rows = dask.dataframe.read_parquet(trial.data / "ids.parquet")

        prices = rows.repartition(npartitions=_PARTITIONS).map_partitions(look_up_all, meta=types)
        if trial.workload == "gzip":
            prices = prices.groupby("shop").sum().reset_index()
        prices.to_parquet(trial.output, overwrite=True, write_index=False)


def supervise(side: Side, trial: Trial, launch: Launch) -> Figures:
    """Run a program to its end, after killing it once in the workload "restart", and check its output."""
    import pyarrow.parquet as pq

    from benchmarks.faults.injection import Run

    log = trial.output.with_name(_CALLS_LOG)
    log.touch()
    # Not within the trial's directory, where the paths of Ray's sockets would be too long.
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch:
        if trial.workload == "restart":
            with Run(launch, scratch) as run:
                while not run.has_ended() and log.stat().st_size < _SHARE_BEFORE_KILL * trial.size * _CALL_BYTES:
                    time.sleep(_POLL_S)

        started = time.time()
        with Run(launch, scratch) as run:
            if status := run.wait(poll_s=_POLL_S):
                raise BenchmarkError(f"status {status}")
            seconds = time.time() - started

    total = sum(pq.read_table(trial.output, columns=["price"])["price"].to_pylist())
    if total != sum(range(trial.size)):
        raise BenchmarkError(f"the prices add up to {total}")

    calls = [tuple(map(float, line.split())) for line in log.read_text().splitlines()]
    if trial.workload == "restart":
        return {trial.workload: 100 * (len(calls) - trial.size) / trial.size}
    began, ended = zip(*calls, strict=True)
    # A sleep takes longer than was asked, so the ideal uses the mean call.
    ideal_s = (sum(ended) - sum(began)) / len(calls) * trial.size / SLOTS
    return {trial.workload: (max(ended) - min(began)) / ideal_s, f"{trial.workload}, whole": seconds / ideal_s}


def tabulate(samples: Samples, sides: Sequence[str]) -> list[Table]:
    def cell(workload: str, side: str) -> str:
        figure = median(samples[workload][side])
        if workload == "restart":
            return f"{figure:.0f}%"
        return f"{figure:.2f} ({median(samples[f'{workload}, whole'][side]):.2f})"

    rows = [[title, *(cell(name, side) for side in sides)] for name, title in _TITLES.items() if name in samples]
    return [[["Time ÷ ideal", *sides], *rows]]


BENCHMARK = Benchmark(
    workloads=list(_TITLES),
    sides=[
        Side("jobrunner", with_jobrunner),
        Side("Process pool", with_pool, peers.PLAIN_PYTHON),
        Side("Ray Data", with_ray_data, peers.RAY),
        Side("Dask", with_dask, peers.DASK),
    ],
    unit="rows",
    size=4_800,
    tiny_size=800,
    generate=generate,
    supervise=supervise,
    tabulate=tabulate,
)
