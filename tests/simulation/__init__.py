"""Deterministic simulations: the real cores in one thread, under random faults drawn from a seed.

    raft/      Raft alone: engine, store, faulty disks and network
    cluster/   the control plane on top of it: masters, workers, clients, and a day of fair sharing (team_day.py)

A failure prints its seed and the command that reproduces it. Mutants show that the checks detect real bugs; run
`raft/mutation_report.py` or `cluster/mutants.py` to see how many seeds detect each.

The Raft invariants below are checked after every event, as in openraft's fuzzer (tests-turmoil). `INVARIANTS` in
raft/mutation_report.py names a mutant for each. `History` is in raft/history.py, and `Order` in raft/order.py.

    election safety          at most one leader per term                               History._check_leader
    log matching             index and term identify an entry and its predecessor      History.saving, check_logs
    leader completeness      a leader has all entries committed in earlier terms       History._check_leader
    state machine safety     equal applied index implies equal state                   History.applied
    committed on a quorum    synced by a majority of voters when first committed       History._check_committed
    committed is immutable   no two members commit different entries at one index      History._check_committed
    state ordering           compacted ≤ snapshot ≤ applied ≤ committed ≤ last         Order._check_indexes
    monotonic term           per process; across restarts, as far as it was synced     Order.check, History.started
    monotonic commit         per process                                               Order.check
    monotonic applied        per process; across restarts, from its durable snapshot   Order.check
    monotonic vote           within a term, and across restarts                        Order.check, History.voted
    monotonic machine keys   no key disappears or reverts to an older entry            Order.check_keys

Also checked: quorums follow the latest configuration in the log, one voter changes at a time, a snapshot holds the
membership at its index, and no read is stale. Control plane invariants are in cluster/history.py and lock_history.py.
"""
