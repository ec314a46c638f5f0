"""Messages between masters, workers and clients, as frozen structs, and the RPC layer that carries them.

    client ──PutBlob, SubmitJob, GetJob──►┐      ┌◄──RegisterWorker, WorkerHeartbeat, Report── agent
                                          ▼      ▼
                                     master (leader of the group)
                                          └──Instruct, LeaderChanged, MasterList (pushed)──► agent, client

`client`, `worker`, `cluster` and `locks` each define one protocol. `values` holds the base classes and shared
types, `messages` the decoder, `locations` the encoding of split locations, and `status` the public status model.
`secret_masking` redacts what they display. `tally` sums the reports of a job's tasks. `run_options` declares the
options of a run, and `host` describes this machine. `discovery` connects to the masters and follows their
announcements. `rpc/` has the connections, and knows nothing of the messages. `balancing` chooses the input of each
reduce task, `advice` explains a slow job, and `operations` groups the status of stages by dataset operation.
`default_options` holds the options that `configure` has set, and `stage_graph` checks and indexes a job's stages.
`rerun` builds the command that runs a failed job again.

May use: `data` and `support`. Only `discovery`, `host` and `rpc/` touch the network.
Start reading at `client.py` and `worker.py`.
"""
