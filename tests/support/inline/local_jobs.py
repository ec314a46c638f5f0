"""Jobs on real files in the test's process, with the real planner, tasks and committer, but without masters."""

import tempfile
from pathlib import Path
from typing import Any

import pyarrow as pa

from jobrunner import Job, Output, batch, open_output
from jobrunner.client.job import job_from_graph
from jobrunner.client.launch.inline import LocalJob
from jobrunner.client.submission.preparation import prepare
from jobrunner.client.submission.requests import make_request
from jobrunner.commit.registry import committer_for
from jobrunner.engine.graph.builder import GraphBuilder
from jobrunner.engine.planner.plan import decode_plan
from jobrunner.protocol.worker import Winner, Winners
from jobrunner.support.settings.structs import InputSection, Settings


def run_locally(job: Job, directory: Path, source: str | list[str], name: str = "out", **options: Any) -> Output:
    """Run a job with the output `directory / name`, or the URL `name`. `source` is a URL, or each map task's lines."""
    output = name if "://" in name else directory / name
    home = Path(tempfile.mkdtemp(dir=directory))
    if isinstance(source, list):
        (home / "in").mkdir()
        for number, line in enumerate(source):
            (home / "in" / f"{number:04d}").write_text(f"{line}\n")
        source = str(home / "in")

    request = make_request(job, input=source, output=output, **options)
    built = prepare(request, Settings(input=InputSection(split_files_max=1)), slots=lambda: 1, one_host=True)
    plan = decode_plan(built.blobs[built.submit.plan])
    local = LocalJob(built)

    committer = committer_for(plan)
    committer.write_sentinel()
    try:
        committer.set_up()
        local.run(plan)
        sealed = local.sealed.values()
        winners = [Winner(plan.output_partition(it.attempt), it.attempt.attempt, it.token, it.files) for it in sealed]
        committer.publish(Winners(winners, {}))
    finally:
        committer.clean_up()
    return open_output(output)


def write_batches(directory: Path, tasks: list[list[Any]], schema: Any, format: Any, name: str = "out") -> Output:
    """Run a job in which task N gives the record batches `tasks[N]` to an output of a known schema."""

    @batch
    def give(lines: Any) -> pa.Table | None:
        batches = tasks[int(lines["line"][0].as_py())]
        return pa.Table.from_batches(batches) if batches else None

    builder = GraphBuilder()
    builder.write(builder.read("give", (), give), format=format, schema=schema)
    return run_locally(job_from_graph(builder.build()), directory, list(map(str, range(len(tasks)))), name)
