"""Job: a job definition with a `run` method."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Unpack

from jobrunner.graph.definition import JobDefinition
from jobrunner.protocol.run_options import RunOptions, takes_options

if TYPE_CHECKING:
    from jobrunner.client.handle import JobResult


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
    input_format:  With "text", `map` receives each line as a str; with "csv", "jsonl", "parquet", "avro", "orc",
                   "arrow" or "warc", each record as a dict; with "files", each file as a File. See also Text, Csv,
                   JsonLines, Parquet, Avro, Orc, Arrow, Warc and SequenceFile. For other data, subclass
                   FileInputFormat or InputFormat.
    output_format: "text" (tab-separated key and value), "lines", "csv", "jsonl", "parquet", "arrow", "avro",
                   "sequence", "hadoop", or an instance of a subclass of OutputFormat. If the last function yields rows
                   instead of pairs, their fields become the columns of "parquet", "arrow", "avro", "csv" or "jsonl".
                   See also Parquet(schema=..., partition_by=...). For tables as input or output, see Delta and Iceberg.
    outputs:       Further outputs by name, such as {"rejects": "jsonl"}, which functions write with `named_output`.
                   Each is a subdirectory of the output, and the job's own result is then in `main/`.
    steps:         A list of Step, instead of the functions above. Each later step maps the (key, value) pairs of the
                   previous one; each of its tasks reads one part, in key order.
    inputs:        A list of Input: fixed inputs, each with its own format or map function.
    files:         Files to ship with the job. Tasks open "data/stop.txt" as "stop.txt"; "PATH#NAME" sets another name.
                   Relative paths are resolved against the current directory or the job file's directory.
    archives:      Like `files`, but each is extracted into a directory named after the archive.
    requirements:  Path of a requirements.txt, or a list of its lines. Each worker installs the packages once.
    depends_on:    Files, directories, globs or URLs that the functions read through native code or other programs. A
                   run with `resume` reuses no task after one of them has changed. They are not shipped.
    cpus, memory:  Resource request of each map and reduce task, such as 4 and "8GiB" (or a byte count). Defaults to one
                   slot's share; a task that requests more occupies several slots.
    gpus:          Number of GPUs per task. CUDA_VISIBLE_DEVICES restricts each task to its own.
    on_error:      Action when `map` raises for a record: "fail" fails the job, "skip" counts and skips the record, and
                   "keep" also writes it to `_bad_records/` in the output. `input.bad_records_max` limits their number.
    reuse_processes: Allow one process to run several tasks of this job even if the functions keep state, such as a
                   model in a `functools.cache`. The output must not depend on which tasks ran earlier in the process.
                   A class with a `setup_slot` method implies this.
    concurrency:   Calls of an `async def` map function that may be in flight in each task. Defaults to 16.
    rate_limit:    Calls per second in the whole job, including retries and speculative attempts. It limits all async
                   map functions together, or all map functions if none is async. A Step can have its own instead.

    Raises SpecError if an argument is invalid or the arguments are incompatible.
    """

    @takes_options(RunOptions)
    def run(self, **options: Unpack[RunOptions]) -> "JobResult":
        """Run the job to completion and return its result.

            job.run(input="books/", output="counts")                          # locally, with no setup
            job.run(input="books/", output="counts", cluster=".jobrunner")    # on a running cluster
            job.run(items=["a b", "b"], output="counts")                      # records from a list
            job.run(input="books/", output="counts", ray=True)                # on Ray

        `input` is one location or a list, and `params` is a dict. The output is complete once it contains _SUCCESS.

        Raises SpecError before the job starts if it is invalid, TaskError if it failed, JobKilled if it was killed, and
        Unavailable or Unknown if no master responded in time. After Unknown, rerun with the same `job_id`.
        """
        from jobrunner.launch.run import run_from_python  # Workers import Job too, and do not need the client.

        return run_from_python(self, options)
