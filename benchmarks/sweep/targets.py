"""The jobs of jobs.py, under the names by which `jobrunner run` finds them."""

from dataclasses import replace

import jobrunner as jr
from benchmarks.sweep import job_functions as functions
from benchmarks.sweep.data import FIXED_LENGTH

totals = jr.Job(map=functions.cents_by_country, reduce=jr.Sum())
fixed = jr.Job(map=functions.fixed_country, reduce=jr.Sum(), input_format=jr.FixedLength(FIXED_LENGTH))
pages = jr.Job(map=functions.page_size, reduce=jr.Sum(), input_format="warc")
word_count = jr.Job(map=functions.words, reduce=jr.Sum())
combiner = jr.Job(map=functions.words, combine=functions.total, reduce=functions.total)
sort_values = jr.Job(map=functions.purchase, reduce=functions.cheapest, sort_values=True)
total_order = jr.Job(map=functions.note_and_customer, reduce=jr.Identity(), partition=jr.TotalOrder())
rows = jr.Job(map=functions.parsed)


def run(name: str, *, input: str, output: str, **formats: str) -> None:
    """Run a job from here. Workers import the module that does so, and jobs.py has every peer's script."""
    replace(globals()[name], **formats).run(input=input, output=output)
