"""Expressions on the columns of a dataset, such as `col("price") * (1 - col("discount"))`.

    tree, arguments   what the user builds: plain values that ship with the job, and need no pyarrow
    user_functions    the same for `apply`
    polars_expressions  a Polars expression as such a function, and the checks that it works row by row
    evaluation        the types and values of expressions for a record batch, and the rows in each `when` branch
    functions         one record for each function, with its kernel and its properties
      arithmetic, mathematics, comparisons, casts, hashing, calls   the kernels
      text, parsing, formatting, times, nested                      those of `.str`, `.dt`, `.list` and `.map`
      directives, time_scanner, single_times                        time formats, and their readers
      patterns                                                      Unicode classes for RE2
      arrays, exact_numbers, constants, zones                       the representations of operands
    frames            columns and tables as pandas, Polars or NumPy, for the user's functions
    errors            the exceptions for type mismatches and for rows that fail

An operation's result depends on the values alone, not on the width, unit or encoding of their type, because the
types of Python rows are inferred batch by batch. Nothing here knows about datasets, plans or files.
"""
