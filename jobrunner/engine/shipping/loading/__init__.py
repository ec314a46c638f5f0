"""Job loading in the executing process.

importing       imports the job's modules from the submitted source
restore         restores the submitter's global values, comparing them by their fingerprints
changed_globals passes the globals that a task has changed on to its child processes
process_settings  applies the submitter's process-wide settings, such as log levels
environment     installs required packages
side_files      extracts the files shipped with the job
input_paths     refuses input that contains paths into a package that was copied to the worker
gpus            keeps a task on the GPUs that it was given
audit           passes Python's audit events to the modules that restrict or record file access
open_files      flushes the files and logs that the job's functions write
"""
