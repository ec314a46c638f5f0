"""Input and output formats: conversion between bytes and records. `storage` provides the bytes.

inputs, outputs    the public interfaces. An input format gets a `read_context`, and may return a `record_reader`
file_checks        the submitter's look at input files; `column_names` compares their columns
readers            the reading of a split in a task; `dict_rows` turns its columns into rows
source_kinds       what the planner knows about some built-in sources
scans              the filters that a source receives
provenance         what the guards of a write know about an input
options            the checks of options that formats share, and the internal options that a dataset's planner sets
schemas            the option `schema`; `column_options`, `projection` and `merge_rule` implement other shared options
registry           formats by name, and their descriptions in plans and manifests
textual/           text, CSV and JSON Lines in files; `csv/` and `record_places` have their pure functions
tabular/           Parquet and Arrow IPC
binary/            fixed-length records and whole files
values/            conversion between Python values and Arrow columns
detection          detection of a file's compression and encoding
markers            sync markers, the split boundaries of binary files
bad_records        tracking of skipped records
limit              the first records of a split
lazy_imports       pyarrow and numpy, imported on first use
"""
