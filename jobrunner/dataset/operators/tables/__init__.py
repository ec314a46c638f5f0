"""The operators on Arrow record batches, which import pyarrow. A submitter loads them only if its plan needs them.

    columns       expressions, explode and filters; conversion from Python values
    aggregation   aggregate and distinct
    joins         shuffle and broadcast joins
    key_filters   the keys of one side of a join, which filter the other
    dictionaries  dictionary-encoded strings, which stay encoded through filters and grouping
    merging       upserts into Delta and Iceberg tables
    sorting       sort and top-N; partitioning by range; the groups of map_groups
    windows       ranks, shifts, running sums and reducers, on sorted partitions
    whole_groups  map_groups with each group as one table
    exchange      partitioning by hash or by position; reading what another stage has stored
    folding       exact sums, minima and the other reductions of one column
    keys          comparing, numbering and hashing the rows of key columns
    batches       taking, concatenating and spilling batches
    packing       columns that carry any Python values unchanged

Kernels compute only row numbers from the keys. The other columns are gathered with `take`, so they can have any type.

Only `sorting` knows about order. Joins and aggregates give their rows in an arbitrary but deterministic order. If a
later operation can observe that order, the planner carries hidden columns that define the order, and sorts by them.

Each operator holds at most a few times `task().buffer_bytes` in memory, and spills the rest. The first operator of a
stage may use up to `task().spare_bytes` instead, if that allowance is larger.
"""
