"""Running a job to completion: on an embedded cluster, on Ray, on an existing cluster or in this process.

run            chooses the cluster, submits the job and waits for it
inline         runs one task at a time in this process
rollback       isolates the tasks of an inline run
replay_plan    the plan with which `jobrunner replay` runs one attempt
"""
