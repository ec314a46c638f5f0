"""The extraction of text from real web pages with trafilatura, from JSON Lines to JSON Lines."""

import json
from itertools import cycle, islice
from pathlib import Path

from benchmarks.runner import peers
from benchmarks.runner.answers import output_lines
from benchmarks.runner.definition import CPUS, Benchmark, BenchmarkError, Peer, Side, Trial

_PARSER = ("trafilatura==2.4.0", "lxml==6.2.1")
_FILES = 4 * CPUS
_TIMEOUT_S = 30


def generate(directory: Path, size: int) -> None:
    pages = sorted(Path("/usr/share/doc").glob("postgresql-doc-*/html/*.html"))
    if not pages:
        raise BenchmarkError("the input is PostgreSQL's manual: install it (on Debian: apt install postgresql-doc)")
    # Dealing the pages by size gives the files equal work, which helps the sides that cannot divide a file.
    chosen = sorted(islice(cycle(pages), size), key=lambda page: page.stat().st_size)
    lines = [json.dumps({"id": page.name, "text": page.read_text()}) + "\n" for page in chosen]
    for number in range(_FILES):
        (directory / f"pages-{number}.jsonl").write_text("".join(lines[number::_FILES]))


def with_jobrunner(trial: Trial) -> None:
    import jobrunner as jr
    from benchmarks.jobs.extractor import extract

    jr.read_json(trial.data).flat_map(extract, timeout=_TIMEOUT_S).write_json(trial.output)


def _extract_file(path: Path, output: Path) -> None:
    from benchmarks.jobs.extractor import extract

    with open(path) as pages, open(output / path.name, "w") as texts:
        for line in pages:
            texts.writelines(json.dumps(row) + "\n" for row in extract(json.loads(line)))


def with_pool(trial: Trial) -> None:
    import multiprocessing

    import trafilatura  # noqa: F401 - the forked processes inherit it

    trial.output.mkdir()
    with multiprocessing.get_context("fork").Pool(CPUS) as pool:
        pool.starmap(_extract_file, [(Path(file), trial.output) for file in trial.files], chunksize=1)


def with_datatrove(trial: Trial) -> None:
    import trafilatura  # noqa: F401 - the forked processes inherit it
    from datatrove.executor import LocalPipelineExecutor
    from datatrove.pipeline.extractors import Trafilatura
    from datatrove.pipeline.readers import JsonlReader
    from datatrove.pipeline.writers import JsonlWriter

    pipeline = [
        JsonlReader(str(trial.data), add_file_path=False),
        Trafilatura(timeout=_TIMEOUT_S, deduplicate=False),
        JsonlWriter(str(trial.output), compression=None),
    ]
    LocalPipelineExecutor(pipeline, tasks=_FILES, workers=CPUS, start_method="fork").run()


def with_daft(trial: Trial) -> None:
    import daft

    # Threads would wait for the GIL.
    @daft.cls(max_concurrency=CPUS, use_process=True)
    class Extractor:
        def __call__(self, html: str) -> str:
            from benchmarks.jobs.extractor import text_of

            return text_of(html)

    pages = daft.read_json(trial.files).into_batches(16)
    texts = pages.with_column("text", Extractor()(daft.col("text")))
    # Without `collect`, the optimizer may copy the call into the filter.
    texts.collect().where(daft.col("text") != "").write_json(str(trial.output))


def texts_in_any_order(trial: Trial) -> list[tuple[str, str]]:
    rows = list(map(json.loads, output_lines(trial)))
    if not rows:
        raise BenchmarkError("the output is empty")
    return sorted((row["id"], row["text"]) for row in rows)


BENCHMARK = Benchmark(
    workloads=["trafilatura"],
    sides=[
        Side("jobrunner", with_jobrunner),
        Side("Process pool", with_pool, Peer(packages=_PARSER)),
        Side("datatrove", with_datatrove, Peer(packages=(*peers.DATATROVE.packages, *_PARSER))),
        Side("Daft", with_daft, Peer(packages=(*peers.DAFT.packages, *_PARSER))),
    ],
    unit="pages",
    size=1_000,
    tiny_size=2 * _FILES,
    generate=generate,
    answer=texts_in_any_order,
    packages=_PARSER,
)
