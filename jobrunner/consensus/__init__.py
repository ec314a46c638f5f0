"""A log of commands, replicated on every master with Raft or Paxos.

    proposals ─► Engine ─► Ready ─┬─ send now ─────────────────────────► other members
    messages  ─►  (pure)          ├─ save: one record, one sync ─► LogStore
    time      ─►                  └─ send after the save ──────────────► other members
                    ▲ saved() ◄──────────────────────────────────┘
                    └ committed entries ─► StateMachine.apply, in the same order on every member

    raft/, paxos/   the elections of each protocol
    driver.py       runs an engine on the event loop, with a store, a state machine and a transport
    storage/        log segments and snapshots on disk
    core/           replication, reads, snapshots and membership, without I/O or a clock

A protocol subclasses `Engine`. It must give each *term* at most one leader, and that leader a log with every entry that
an earlier term has committed or can still commit. Higher layers call a term an *epoch*. A single-member group runs the
same code: it elects itself and commits after its own sync.

Sources: Ongaro, Consensus: Bridging Theory and Practice, 2014 (cited as "thesis"). Howard and Mortier, Paxos vs Raft,
PaPoC 2020, show that the two protocols differ mainly in their elections.

May use: `support`, except for its settings and `spec`. It knows nothing of jobs, workers or RPC.
Start reading at `core/interfaces.py`, and then `core/engine.py`.
"""
