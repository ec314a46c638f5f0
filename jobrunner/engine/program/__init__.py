"""What a user's program is: the one place that reads its source, its bytecode and its values.

    sources         parses a source once, and describes the files that the caller reads for this package
    top_level       what a worker's import runs, and whether a module is imported or sent by value
    effects         what a top-level statement assigns and changes
    modules         names in modules and import statements, and which modules are installed
    fingerprint     hashes a value, and shows each of its parts to a subclass
    reach           the walk from functions to the values that they can reach, and its frozen result
    stage_reach     the same walk for one stage, with hashes that `resume` can compare between runs
    portable        those hashes from source text, which a cache can compare between two versions of Python
    classes         which attributes of a class are values, and which define it
    queries         the globals that the text of a query can name
    variables       the variables that a function and its helpers read
    libraries       one entry for each library that needs special handling
    checks/         questions whose answer refuses a job, or changes how it runs

Nothing here does I/O. Shipping, `resume`, `job_id` and `cache=` ask this package, and never inspect code themselves.
"""
