"""Messages between masters, workers and clients. Each message is a frozen struct without behaviour.

    client ──PutBlob, SubmitJob, GetJob──►┐      ┌◄──RegisterWorker, WorkerHeartbeat, Report── agent
                                          ▼      ▼
                                     master (leader of the group)
                                          └──Instruct, LeaderChanged, MasterList (pushed)──► agent, client

The modules `client`, `worker`, `cluster`, `locks` and `doctor` have one conversation each. `messages` has the decoder
for all of them. This package must not know sockets or the log.
"""
