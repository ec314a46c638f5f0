"""Guards: locks outside the cluster, which other tools respect, for the outputs of jobs.

    output.guard ─► ExternalLockTable (replicated) ─► the leader's keeper asks the guard ─► RecordExternalLock ─► the
    job may go on

A guard is a service of ZooKeeper, etcd or Consul. The order matters: only after the log says that the job has its lock,
its output is set up or published. The session at the guard is in the log too, so a new leader goes on with it.

    address.py      the URL of a guard, and the name of an output's lock
    table.py        which job holds or wants which lock; part of the masters' state
    holder.py       a thread that holds the locks at one guard
    zookeeper.py, etcd.py, consul.py     a session at each kind of guard, by the recipe of the tool's own clients

A guard never waits on the masters' loop. Nothing here but the table is imported before a job has a guard.
"""
