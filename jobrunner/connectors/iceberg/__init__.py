"""Iceberg tables. pyiceberg handles the metadata; `lakehouse.format` and `lakehouse.commit` do the rest.

format.py             the public class Iceberg and its sink, which import neither pyarrow nor pyiceberg
catalog.py            snapshots and commits
static.py, names.py   tables that are read by their path
deletes.py            the delete files of each data file
pruning.py            the manifests and files that a filter needs
catalog_requests.py   timeouts and retries
trust.py              the catalogs and classes that a table's own files may name
manifests.py          the manifests of a commit
file_io.py            pyiceberg's access to files
history.py            the commits since a snapshot, for incremental reads
file_ranges.py        the ranges of values that manifests imply
"""
