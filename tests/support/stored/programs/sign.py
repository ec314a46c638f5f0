"""Appends the variable SIGNATURE to each line."""

import os

import jobrunner as jr


def sign(line):
    yield line, os.environ["SIGNATURE"]


job = jr.Job(map=sign)
