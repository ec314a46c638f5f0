"""What a worker keeps of a job for debugging. All agents on a host share these directories.

    jobs/JOB/logs/STAGE/PARTITION/ATTEMPT/{stdout,stderr,traceback}
    jobs/JOB/{plan,code}

`capture` writes and reads the logs, and `archive` copies them to shared storage. `replay_files` keeps the plan and the
code. `pruning` deletes the directories of old jobs.
"""
