"""One module for each command or group of commands.

run         run, submit, wait                        clusters    cluster, master, worker
jobs        jobs, status, kill, priority, history    outputs     verify, recover, gc, compact
compat      streaming, mrjob                         web         ui, token
head, kv, locks, logs, masters, replay, workers: the commands of the same name
"""
