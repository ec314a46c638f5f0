"""Every source, operation and writer on small input, where the start of a program counts most."""

from benchmarks.sweep import large

BENCHMARK = large.BENCHMARK._replace(size=20_000)
