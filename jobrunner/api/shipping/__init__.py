"""Bundling of a job's code for the workers. `runtime.loading` unpacks the bundle.

pickling.py         builds the bundle
local_modules.py    finds the modules that ship as source
snapshot.py         captures the values that the functions can reach
side_files.py       reads files, archives and requirements
hash_calls.py       finds out whether the functions use `hash()`

`stage_fingerprint.py` hashes what each stage's functions reach, with `file_digests.py` and `named_files.py`.
`dependencies.py` hashes the files in `depends_on`.
"""
