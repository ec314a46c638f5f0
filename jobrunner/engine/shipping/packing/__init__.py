"""Bundling of a job's code, in the submitter.

pickling         builds the bundle
local_modules    finds the modules that ship as source
snapshot         pickles the values that the functions can reach
isolation        refuses an inline task that leaves state behind, and later jobs that would ship that state
side_files       reads files, archives and requirements
hash_calls       warns if the functions use `hash()`
"""
