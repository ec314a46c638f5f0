"""The masters: a replicated state machine that knows all jobs, workers and locks, and the process around it.

    request ─► command ─► Raft log ─► state_machine.apply_entry, on every master ─► MasterState
                  ▲                                                                      │
                  └──────────── controller.tick, only on the leader ◄────────────────────┘
                                        └─► instructions to workers

    state       state, jobs, tasks, job_lifecycle         data, and the tables of states and phases
    rules       state_machine, transitions, lost_output   change the state; equal on every master
    defense     validation, containment                   keep bad values and bugs from ending the masters
    leader      controller, scheduler, reconciler         decide what to do next
    process     server, requests, membership              one Raft member and its port

The leader compares the state with what workers report, and proposes or sends what is missing. It may be replaced at any
moment, so all that must survive goes through the log.

A tick looks only at workers for which something has changed. So the cost of a task does not grow with their number. The
limits are the leader's one processor, and then the size of snapshots (see tests/benchmarks/masters.md).

The masters must not know user code, the content of files, or Arrow.
"""
