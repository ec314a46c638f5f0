"""Questions about a program whose answer refuses a job, or changes how it runs.

configuration       refuses a script whose settings of a library would not reach tasks
table_writes        refuses a module that writes a table at its top level
compared_paths      whether the job compares paths, which then must not be redirected to a worker's files
misspelled_params   refuses a parameter that the code reads under another name
process_reuse       whether a process can run more than one task
"""
