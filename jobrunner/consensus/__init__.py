"""A log of commands, replicated on every master: everything that does not depend on how a leader is chosen.

    proposals ─► Engine ─► Ready ─┬─ send now ─────────────────────────► other members
    messages  ─►  (pure)          ├─ save: one record, one sync ─► Store
    time      ─►                  └─ send after the save ──────────────► other members
                    ▲ saved() ◄──────────────────────────────────┘
                    └ committed entries ─► Machine.apply, in the same order on every member

To run a member, create its directory with `init_store`, open it with `Store.open`, and start a `Driver` with a
protocol's engine, a state machine and a transport (see `core/interfaces.py`).

- `core/`: replication, reads, snapshots and membership, without I/O or a clock. `engine` is the entry point, and
  `follower` and `leader` hold the rules. `admission` decides whether a starting master may vote.
- `storage/`: log segments and snapshots on disk.
- `driver.py`: runs an engine on the event loop.

A protocol subclasses `Engine`. It must give each *term* at most one leader, and that leader a log with every entry that
an earlier term has committed or can still commit. Higher layers call a term an *epoch*.

This package must not depend on a protocol, or on jobs, workers or rpc. A single-member group runs the same code: it
elects itself and commits after its own sync.

Sources: Ongaro, Consensus: Bridging Theory and Practice, 2014 (cited as "thesis"). Howard and Mortier, Paxos vs Raft,
PaPoC 2020, show that the two protocols differ mainly in their elections.
"""
