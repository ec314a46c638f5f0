"""Reading and writing data.

    formats/   bytes to records and back: text, CSV, JSON, Parquet, and the interfaces of connectors
    columns/   the type rules, and the conversion of Python values to Arrow
    storage/   raw bytes: local files, object stores and HDFS; listing and compression

May use: `support`. It knows nothing of tasks, and leaves it to `commit` to make an output visible.
Start reading at `formats/inputs.py`.
"""
