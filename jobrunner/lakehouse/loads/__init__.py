"""The submitter's choice of input for a job with `incremental`, from what its table has recorded.

planning, load                the runner's entry point, and the interface `engine/graph/load.py`
incremental                   the steps, which may leave nothing to run
file_changes, fingerprints    which files are new, renamed or changed
corrections                   which rows `on_changed="replace"` deletes
source_tables                 which rows of Delta and Iceberg tables are new
"""
