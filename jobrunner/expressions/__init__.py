"""Expressions on the columns of a dataset, such as `col("price") * (1 - col("discount"))`.

    tree    what the user builds: plain values that ship with the job

Nothing here knows about datasets, plans or files.
"""
