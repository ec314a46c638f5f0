"""Jobs that log their calls in `calls`, and fail at the line "c" while the file `outage` exists."""

import os

import jobrunner as jr


def label(text):
    line = text.strip()
    if line == "c" and os.path.exists("outage"):
        raise jr.NonRetryableError("the service is down")
    with open("calls", "a") as calls:
        print(line, file=calls)
    return {"label": line.upper()}


def count(line):
    yield label(line)["label"], 1


labels = jr.read_text("copied").map(label, retries=1).filter(jr.col("label") != "B")
dataset = labels.groupby("label").aggregate(rows=jr.Count()).to_job("jsonl")
job = jr.Job(map=count, reduce=jr.Sum())
