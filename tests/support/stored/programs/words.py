"""Counts words."""

import jobrunner as jr


def split(line):
    for word in line.split():
        yield word, 1


job = jr.Job(map=split, reduce=jr.Sum())
