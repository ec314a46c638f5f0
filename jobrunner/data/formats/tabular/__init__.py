"""Formats with named, typed columns.

columnar, tables    the base classes for reading and for writing
parquet             with `parquet_types` and `parquet_calendar`
arrow_ipc           Arrow's own file format
calendars           dates in Java's legacy calendar
"""
