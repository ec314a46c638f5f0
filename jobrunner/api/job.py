"""Job: a job definition that can run itself."""

from collections.abc import Mapping
from dataclasses import dataclass
from os import PathLike
from typing import TYPE_CHECKING, Literal

from jobrunner.api.definition import JobDefinition, Urls

if TYPE_CHECKING:
    from jobrunner.api.handle import JobResult
    from jobrunner.spec.settings import Settings


@dataclass(frozen=True, slots=True, kw_only=True)
class Job(JobDefinition):
    """A job definition: a map and a reduce function, or several steps. Constructing a Job does not start it.

        def words(line: str):
            for word in line.split():
                yield word, 1

        job = Job(map=words, reduce=Sum())
        job.run(input="books/", output="counts")

    map, reduce, combine, partition, sort_values: See Step.
    name:          Name shown by `jobrunner jobs`. Defaults to the name of the job file or the map function.
    input_format:  With "text", `map` receives each line as a str; with "csv", "jsonl" or "parquet", each record as a
                   dict. See also Text, Csv, JsonLines, Parquet and SequenceFile.
    output_format: "text" (tab-separated key and value), "lines", "csv", "jsonl", "parquet" or "arrow".
    steps:         A list of Step, instead of the functions above. Each later step maps the (key, value) pairs of the
                   previous one; each of its tasks reads one part, in key order.
    inputs:        A list of Input: fixed inputs, each with its own format or map function.
    files:         Files to ship with the job. Tasks open "data/stop.txt" as "stop.txt"; "PATH#NAME" sets another name.
                   Relative paths are resolved against the current directory or the job file's directory.
    archives:      Like `files`, but each is extracted into a directory named after the archive.
    requirements:  Path of a requirements.txt, or a list of its lines. Each worker installs the packages once.
    cpus, memory:  Resource request of each map and reduce task, such as 4 and "8GiB" (or a byte count). Defaults to one
                   slot's share; a task that requests more occupies several slots.
    gpus:          Number of GPUs per task. CUDA_VISIBLE_DEVICES restricts each task to its own.
    on_error:      Action when `map` raises for a record: "fail" fails the job, "skip" counts and skips the record, and
                   "keep" also writes it to `_bad_records/` in the output. `input.bad_records_max` limits their number.
    reuse_processes: Allow one process to run several tasks of this job even if the functions keep state, such as a
                   model in a `functools.cache`. The output must not depend on which tasks ran earlier in the process.

    Raises SpecError if an argument is invalid or the arguments are incompatible.
    """

    def run(
        self,
        *,
        input: Urls = (),
        output: str | PathLike[str],
        reducers: int | None = None,
        params: Mapping[str, object] | None = None,
        if_exists: Literal["error", "replace"] = "error",
        job_id: str | None = None,
        cluster: str | PathLike[str] | None = None,
        masters: int = 3,
        workers: int = 1,
        slots: int | None = None,
        queue: str = "default",
        priority: str = "normal",
        slots_max: int | None = None,
        settings: "Settings | Mapping[str, object] | None" = None,
    ) -> "JobResult":
        """Run the job to completion and return its result.

            job.run(input="books/", output="counts")                          # locally, with no setup
            job.run(input="books/", output="counts", cluster=".jobrunner")    # on a running cluster

        input:     A file, glob, directory or URL, or a list of them. Omit it if the job has `inputs`.
        output:    Output directory to create. It is complete once it contains _SUCCESS.
        reducers:  Number of output parts. Defaults to one per slot.
        params:    {"name": value}. Functions read the values, as strings, with `param("name")`.
        if_exists: "error" rejects an existing output; "replace" replaces the output of an earlier job.
        job_id:    Idempotency key. After Unknown, rerun with the same id to avoid a duplicate job.
        cluster:   Directory of a running cluster. By default, a temporary local cluster is started for this job.
        masters, workers, slots: Size of the temporary cluster. Each worker runs `slots` tasks concurrently; the default
                   is the number of CPUs divided by `workers`.
        queue:     Queue of the running cluster whose share of the slots the job uses.
        priority:  "very-high", "high", "normal", "low" or "very-low", relative to your other jobs.
        slots_max: Maximum number of slots the job may use at once. Unlimited by default.
        settings:  {"section.key": value}; conf/local.toml lists all keys.

        Raises SpecError before the job starts if it is invalid, TaskError if it failed, JobKilled if it was killed, and
        Unavailable or Unknown if no master responded in time.
        """
        from jobrunner.api.run import RunOptions, run_job  # Workers import Job too, and do not need the client.

        options = RunOptions(
            masters=masters, workers=workers, slots=slots, cluster=cluster, settings=settings, queue=queue,
            priority=priority, slots_max=slots_max,
        )  # fmt: skip
        return run_job(
            self,
            options,
            input=input,
            output=output,
            reducers=reducers,
            params=params,
            if_exists=if_exists,
            job_id=job_id,
        )
