"""Everything that happens in the user's own process, from the definition of a job to its result.

    job.py             Job, Step and Input, which validate their arguments and build a stage graph
    configuration.py   `configure`, which sets default options
    launch/            runs a job to completion: inline, on a cluster that it starts, or on an existing one
    remote/            talks to a running cluster: Client, job handles, locks and the key-value store
    submission/        checks the output, lists the input, and has the engine pack and plan the job

May use: `cluster` and all below it. The public names are exported by `jobrunner` itself.
Start reading at `job.py`.
"""
