"""The Python API: describe a job, run it on this machine or on a cluster, and use the cluster's locks and keys.

    job.py        Job, Step and Input: plain values
    prepare.py    checks a job and makes its plan     shipping/pickling.py, shipping/side_files.py   code and files that
    travel with it
                                                      shipping/snapshot.py                  the values of its globals
    run.py        Job.run                             client.py, handle.py         submit and follow jobs
    locks.py, kv.py ──► sessions.py                   async_client.py              the same for asyncio

    Job ──► prepare ──► Client.submit ──► JobHandle.wait ──► JobResult
                              └─► cluster_connection.py ──► masters

Users import these names from `jobrunner`. All calls block, except those of AsyncClient. What can be refused is refused
before anything starts. If the outcome of a call is unknown, the call raises Unknown and may be repeated.

This package must not know how masters agree, how workers run tasks, or what the command line prints.
"""
