"""A dataset without input."""

import jobrunner as jr

job = jr.from_items(range(3)).map(lambda number: {"square": number * number}).to_job("jsonl")
