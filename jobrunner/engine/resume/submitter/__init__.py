"""Decides, when a job is submitted, which finished tasks of an earlier run it can reuse.

resumption           puts fingerprints and reusable tasks into the plan
stage_fingerprint    hashes the code and values that each stage uses, with `file_digests` and `named_files`
dependencies         hashes the files in `depends_on`
"""
