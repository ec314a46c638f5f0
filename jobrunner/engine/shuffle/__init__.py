"""The shuffle: moves map output to the reduce tasks, using Arrow and bounded memory.

    map task:     pairs ─► MapOutputWriter ─► one block file, sorted by key, with one partition per reducer
    reduce task:  fetch_runs ─► sorted runs ─► merge ─► reduce_partition ─► pairs

    map_side/      buffering, combining, writing and serving map output; start with `writer`
    reduce_side/   fetching and reducing a partition
    files/         block files, sorted runs and merging
    kernels/       vectorized partitioning, sorting, grouping and folding
    timing         per-phase timing of an attempt

`jobrunner.engine.functions` defines the key encoding, the pickling of rows and the built-in reducers.

Combining, spilling and batching depend only on the data, never on timing or free memory. A map that is rerun on the
same input therefore writes the same rows, which its output digest verifies.

This package must not depend on scheduling, on which attempt wins, or on where the output goes. `files.blocks` and
`map_side.block_server` must not import pyarrow or numpy, because agents load them.
"""
