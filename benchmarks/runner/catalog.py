"""The list of all benchmarks."""

from importlib import import_module

from benchmarks.runner.definition import Benchmark

MODULES = {
    "faults": "benchmarks.faults.systems",
    "sweep": "benchmarks.sweep.large",
    "sweep-small": "benchmarks.sweep.small",
    "sweep-shapes": "benchmarks.sweep.shapes",
    "wordcount": "benchmarks.jobs.wordcount",
    "sort": "benchmarks.jobs.sort",
    "everyday": "benchmarks.jobs.everyday",
    "parsed": "benchmarks.jobs.parsed",
    "extraction": "benchmarks.jobs.extraction",
    "slow-calls": "benchmarks.jobs.slow_calls",
    "paid-calls": "benchmarks.jobs.paid_calls",
    "inference": "benchmarks.jobs.inference",
    "streaming": "benchmarks.jobs.streaming",
    "mrjob": "benchmarks.jobs.mrjob_script",
    "loops": "benchmarks.jobs.loops",
    "tiny": "benchmarks.jobs.tiny",
    "second-query": "benchmarks.jobs.second_query",
    "lock-file": "benchmarks.jobs.lock_file",
    "tpch": "benchmarks.tables.tpch.sides",
    "tpch-large": "benchmarks.tables.tpch.large",
    "h2o": "benchmarks.tables.h2o",
    "json": "benchmarks.tables.json_lines",
    "nested-json": "benchmarks.tables.nested_json",
    "groups": "benchmarks.tables.groups",
    "windows": "benchmarks.tables.windows",
    "shapes": "benchmarks.tables.shapes",
    "merge": "benchmarks.tables.merge",
    "aging": "benchmarks.tables.aging",
    "iceberg-day": "benchmarks.tables.iceberg_day",
    "postgres": "benchmarks.tables.postgres",
    "s3": "benchmarks.tables.s3",
    "latency": "benchmarks.cluster.latency",
    "network": "benchmarks.cluster.network",
    "ray": "benchmarks.cluster.on_ray",
    "locks": "benchmarks.cluster.locks",
    "many-workers": "benchmarks.cluster.many_workers",
    "critical-paths": "benchmarks.cluster.critical_paths",
    "planning": "benchmarks.components.planning",
    "compression": "benchmarks.components.compression",
    "blocks": "benchmarks.components.blocks",
}


def benchmark_named(name: str) -> Benchmark:
    return import_module(MODULES[name]).BENCHMARK


def summary_of(name: str) -> str:
    return import_module(MODULES[name]).__doc__.splitlines()[0]
