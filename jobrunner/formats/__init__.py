"""Input and output formats: conversion between bytes and records. `storage` provides the bytes.

input_formats, output_formats         select the reader or writer for a format
lines, csv, jsonl                     readers for line-based formats
fixed, parquet, sequence              readers for binary formats
sniff, encoding                       format detection and text decoding
bad_records                           tracking of skipped records
text, record_writers, table_writers   writers
pair_readers                          readers for a job's output
values/                               conversion between Python values and Arrow columns
"""
