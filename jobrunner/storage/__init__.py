"""Storage: read input files, write output files.

    URLs ─► list_inputs ─► (planner: splits) ─► open_records ─► user code ─► writing ─► part file
            listing.py                          formats/input_formats.py             formats/output_formats.py

Input comes from local files, or through fsspec from object stores and HDFS (`filesystem.py`). Each format has a reader
and a writer of its own. Readers give Python values, or record batches for batch functions.

`object_store.py` and `hdfs.py` have the operations that the output committers need. `capabilities.py` opens an object
store and tests what it supports.

Local files never pass through fsspec, which is too slow for thousands of small files.
This package must not know of jobs, attempts or commits. It never writes to the final path of an output.
"""
