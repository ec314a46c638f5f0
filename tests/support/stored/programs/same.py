"""Copies lines. `resume` trusts the times of a job's output, also after it was unpacked from an archive."""

import jobrunner as jr


def keep(line):
    yield line, None


job = jr.Job(map=keep)
