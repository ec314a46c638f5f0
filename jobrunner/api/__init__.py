"""The Python API: define jobs, run them locally or on a cluster, and use the cluster's locks and key-value store.

    definition.py, graph.py, job.py         define jobs
    run.py, client.py, handle.py            run, submit and monitor them
    submission.py                           validate, list the input, plan, upload, submit
    input_check.py, input_sampler.py        check input files; sample them for TotalOrder()
    trial.py, inline.py, rollback.py        the options `limit` and `inline`; isolation of tasks in one process
    exclusive.py                            one thread at a time plans a job or runs it inline
    shipping/                               bundle the code, values and files that ship with a job
    leftovers.py                            clean up after killed runs
    locks.py, kv.py, sessions.py            locks and the key-value store; async_client.py for asyncio
    doctor.py, diagnosis.py                 cluster health checks
    notebook.py                             notebook display

    Job.run or Client.submit ──► submission.py ──► JobHandle.wait ──► JobResult
                                       └─► cluster_connection.py ──► masters

Users import the public names from `jobrunner`. All calls block, except those of AsyncClient. Invalid jobs are rejected
as early as possible. A call whose outcome is indeterminate raises Unknown and can be retried.

This package must not depend on the details of consensus, task execution or command-line output.
"""
