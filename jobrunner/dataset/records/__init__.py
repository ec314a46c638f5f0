"""The operators on Python values, for datasets whose schema is not known.

    columns      select, with_columns, filter by an expression, drop, rename and explode
    grouping     aggregate, map_groups, distinct and sort
    joins        shuffle and broadcast joins
    folds        the reducers of aggregate
    evaluation   expressions on rows, whose fields it converts to Arrow
    chunks       reading records ahead for that

Rows give the same values in the same order here as they do in Arrow columns. No result may depend on which records
share a task or a chunk.

A function may yield one mutable object repeatedly, so an operator that holds records must copy them.
"""
