"""External locks on job outputs, held in ZooKeeper, etcd or Consul so that other tools can respect them.

    output.external_lock ─► ExternalLockTable (replicated) ─► the leader's LockHolder ─► lock service
                                            the job proceeds ◄─ RecordExternalLock ◄─┘

A job's output is set up or published only after the log records that the job holds its lock. The session with the lock
service is also in the log, so a new leader can resume it.

    address.py      lock service URLs and lock names
    table.py        which job holds or awaits which lock; part of the replicated state
    holder.py       a thread that holds the locks at one lock service
    session.py      the session interface and its errors
    zookeeper.py, etcd.py, consul.py     sessions that follow each service's standard lock recipe

Lock service calls never block the master's event loop. Only the table is imported until a job uses an external lock.
"""
