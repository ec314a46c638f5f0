"""Running a job to completion: on an embedded cluster, on Ray, on an existing cluster or in this process.

run            `run_job`, which Python and the command line both call with a `Launch` from `request`
from_python    the options, progress display and result of a Python program
cluster_start  forks an embedded cluster, or reuses one
progress       what a run reports to its caller; `progress_lines` formats the progress as text
progress_bars  the display in a terminal
job_cluster    runs a job on an embedded cluster: one that this process has started for the job
inline         runs one task at a time in this process
replay_files   finds or downloads the plan and code of a failed job
replay_plan    the plan with which `jobrunner replay` runs one attempt
"""
