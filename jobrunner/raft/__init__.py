"""Raft: one log of commands, the same on every master.

    proposals ─► Engine ─► Ready ─┬─ send now ─────────────────────────► other members
    messages  ─►  (pure)          ├─ save: one record, one sync ─► Store
    time      ─►                  └─ send after the save ──────────────► other members
                    ▲ saved() ◄──────────────────────────────────┘
                    └ committed entries ─► Machine.apply, in the same order on every member

To run a member: make its directory with `init_store`, open it with `Store.open`, and start a `Driver`. The driver needs
a state machine and a transport, as `core/interfaces.py` describes them.

- The algorithm, without I/O and clock: `core/engine.py`, with the rules in `core/elections.py`, `core/catch_up.py`,
`core/follower.py`
  and `core/leader.py`.
- Its data: `core/state.py`, `core/roles.py`, `core/log.py`, `core/membership.py`, `core/progress.py`,
`core/messages.py`.
- The log on disk: `storage/store.py`, `storage/segment.py`, `storage/snapshot_store.py`.
- The event loop: `driver.py`, `storage/log_writer.py`, `driver.py`.

This package must not know jobs, workers, rpc, or who proposes and why. The packages above say *epoch* for a term. A
group of one member runs the same code: it elects itself, and commits after its own sync.

Source: Ongaro, Consensus: Bridging Theory and Practice, 2014 ("thesis" below); with pre-vote and check-quorum.
"""
