"""Bundling of a job's code, in the submitter.

pickling         builds the bundle
local_modules    finds the modules that ship as source
snapshot         captures the values that the functions can reach
queries          finds the globals that the text of a query can name
table_writes     refuses a module that writes a table at its top level
isolation        refuses an inline task that leaves state behind, and later jobs that would ship that state
side_files       reads files, archives and requirements
compared_paths   finds out whether the job compares paths, which then must not be redirected to a worker's files
hash_calls       finds out whether the functions use `hash()`
"""
