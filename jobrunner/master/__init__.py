"""The masters: a replicated state machine for jobs, workers and locks, and the server process that hosts it.

    request ─► command ─► the log ──► state_machine.apply_entry, on every master ─► MasterState
                  ▲                                                                      │
                  └──────────── controller.tick, only on the leader ◄────────────────────┘
                                        └─► instructions to workers

    state/        the replicated state, its commands and its snapshot format
    apply/        deterministic rules that apply commands to the state
    scheduling/   scheduling policy: fair sharing, locality, preemption, speculation
    leader/       the control loop: leases, reconciliation, proposals
    views/        read-only views of the state for status requests
    group/        membership, bootstrap, backups and corruption checks of the group
    service/      the server process, request validation and handlers
    config.py     the configuration of one master

The leader reconciles the state with worker reports by proposing commands and sending instructions. It can be replaced
at any time, so anything durable goes through the log.

A tick visits only workers that have changed, so the cost per task is independent of cluster size. The bottlenecks are
the leader's single CPU and then snapshot size (see benchmarks/masters.md).

The masters must not depend on user code, file contents or Arrow.
"""
