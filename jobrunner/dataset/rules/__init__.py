"""The optimizer. `optimizer` lists the rules in their order, and each rule has a module.

rewrites
repeated_scans   a scan for each consumer of columnar files
unions           merging nested unions
stored_results   ending a stage with an expensive function
pushdown         moving filters towards the sources
top_n            a sort that is followed by a limit
sorted_distinct  a sort that is followed by a distinct
struct_fields    letting sources skip unused nested fields
join_strategies  broadcasting the small side of a join
key_filters      filtering one side of a join by the keys of the other

decisions
used_columns     the columns of each node that later nodes use
rank_bounds      the ranks of which a filter keeps only the lowest
skew             the windows and distinct counts whose hot keys are divided among tasks
"""
