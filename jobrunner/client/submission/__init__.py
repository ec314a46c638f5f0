"""The steps from a job and its options to a plan that the masters accept.

requests                      validate the options of a run
preparation                   the list of the steps that follow
input_division                list the input and divide it
input_check, input_sampler    check the input files; sample them for TotalOrder()
output_choice, output_check   choose the committer and apply the rules of loads; check the output
resuming, shuffle_choice      find the work of earlier runs; choose the reducers
pipes, trial                  input that can be read only once; the option `limit`
repeats                       the option `job_id`, which may leave nothing to run
job_keys, idle_runs           how a repeated job is recognized; the result of a run with nothing to do
work_digests                  the items, filters and file versions that a repeated job must share
misspelled_params             parameters that are set under another name than the code reads
stored_listing                moves a long list of files out of the plan
leftovers                     clean up after killed runs
planning_lock                 one thread at a time plans a job or runs it inline

An invalid job is rejected as early as possible.
"""
