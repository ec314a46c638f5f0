"""The masters: a replicated state machine for jobs, workers and locks, and the server process that hosts it.

    request ─► command ─► the log ──► state_machine.apply_entry, on every master ─► MasterState
                  ▲                                                                      │
                  └──────────── controller.tick, only on the leader ◄────────────────────┘
                                        └─► instructions to workers

    service/          the server process, request validation and handlers
    group/            membership, bootstrap, backups and corruption checks of the group
    views/            read-only views of the state for status requests
    leader/           the control loop: leases, reconciliation, proposals
    scheduling/       scheduling policy: fair sharing, locality, speculation
    apply/            the deterministic rules of the state: transitions, retries, lost output
    state/            the replicated state, its commands and its snapshot format
    locks/            sessions, the winner of each partition, named locks and the key-value store
    external_locks/   locks on outputs in ZooKeeper, etcd or Consul
    notifications/    webhooks and OpenLineage events

The leader can be replaced at any time, so anything durable goes through the log. A tick visits only workers that have
changed, so the cost per task is independent of cluster size.

May use: `engine` and all below it, but never `worker`, user code, the contents of files, or Arrow.
Start reading at `apply/state_machine.py`.
"""
