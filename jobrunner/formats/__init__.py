"""Input and output formats: conversion between bytes and records. `storage` provides the bytes.

inputs, outputs       the public interfaces, and the code that calls them
registry              formats by name, and their descriptions in plans and manifests
text, csv, jsonl      line-based formats, built on `lines` and `encoding`
parquet, arrow_ipc    table formats, read with `columnar` and written with `tables`
avro, orc             formats of the Hadoop ecosystem, with `avro_writer`, `orc_footer` and Java's `calendars`
warc                  web archives, with `http_bodies`
lakehouse/            Delta Lake and Iceberg tables
fixed, sequence       other binary formats
markers               sync markers, the split boundaries of binary files
rows, spool           rows on their way to part files: one schema, partitions, bounded memory
bad_records           tracking of skipped records
lazy                  pyarrow and numpy, imported on first use
values/               conversion between Python values and Arrow columns
"""
