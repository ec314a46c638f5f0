"""The events of a web shop, in several formats."""

import csv
import gzip
import itertools
import json
import random
from pathlib import Path

from benchmarks.runner.definition import CPUS

_FILES = 4 * CPUS


def generate(directory: Path, count: int) -> None:
    """Write `count` shop events in each table format, and a fifth as many lines of 20 words."""
    import pyarrow as pa
    import pyarrow.parquet as pq

    rng = random.Random(1)
    vocabulary = [f"{rng.getrandbits(40):x}"[: rng.randint(3, 10)] for _ in range(50_000)]
    zipf = list(itertools.accumulate(1 / rank for rank in range(1, len(vocabulary) + 1)))
    for name in ("jsonl", "csv", "parquet", "text", "gzip"):
        (directory / name).mkdir(parents=True, exist_ok=True)
    with gzip.open(directory / "gzip/all.jsonl.gz", "wt", compresslevel=3) as compressed:
        for part in range(_FILES):
            events = [_event(rng, count) for _ in range(count // _FILES)]
            lines = "".join(json.dumps(event) + "\n" for event in events)
            (directory / f"jsonl/{part}.jsonl").write_text(lines)
            compressed.write(lines)
            pq.write_table(pa.Table.from_pylist(events), directory / f"parquet/{part}.parquet")
            with open(directory / f"csv/{part}.csv", "w", newline="") as file:
                writer = csv.DictWriter(file, events[0])
                writer.writeheader()
                writer.writerows(events)
            with open(directory / f"text/{part}.txt", "w") as file:
                for line in range(count // _FILES // 5):
                    print(part * count + line, *rng.choices(vocabulary, cum_weights=zipf, k=20), file=file)


def _event(rng: random.Random, count: int) -> dict[str, object]:
    return {
        "id": f"e{rng.randrange(count * 4):09d}",
        "user": f"u{rng.randrange(count // 20)}",
        "time": 1_790_000_000 + rng.randrange(30 * 86_400),
        "page": f"/p/{int(rng.paretovariate(0.7)) % 500}",
        "country": f"c{rng.randrange(20)}",
        "cents": rng.randrange(10_000),
    }
