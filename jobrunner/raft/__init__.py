"""Raft: a log of commands, replicated on every master.

    proposals ─► Engine ─► Ready ─┬─ send now ─────────────────────────► other members
    messages  ─►  (pure)          ├─ save: one record, one sync ─► Store
    time      ─►                  └─ send after the save ──────────────► other members
                    ▲ saved() ◄──────────────────────────────────┘
                    └ committed entries ─► Machine.apply, in the same order on every member

To run a member, create its directory with `init_store`, open it with `Store.open`, and start a `Driver` with a state
machine and a transport (see `core/interfaces.py`).

- `core/`: the algorithm, without I/O or a clock. `engine` is the entry point; `elections`, `catch_up`, `follower` and
  `leader` hold the rules. `admission` decides whether a starting master may vote.
- `storage/`: log segments and snapshots on disk.
- `driver.py`: runs the engine on the event loop.

This package must not depend on jobs, workers or rpc. Higher layers call a term an *epoch*. A single-member group runs
the same code: it elects itself and commits after its own sync.

Source: Ongaro, Consensus: Bridging Theory and Practice, 2014 (cited as "thesis"), with pre-vote and check-quorum.
"""
