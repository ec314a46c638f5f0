"""Deterministic simulations: the real cores in one thread, under random faults drawn from a seed.

    consensus/   Raft or Paxos alone (variants.py): engine, store, faulty disks and network
    cluster/     the control plane on top of it: masters, workers, clients, and a day of fair sharing (team_day.py)

A failure prints its seed and the command that reproduces it. Mutants show that the checks detect real bugs; run
`consensus/mutation_report.py` or `cluster/mutants.py` to see how many seeds detect each.

For both protocols, the invariants below are checked after every event, as in openraft's fuzzer (tests-turmoil).
`INVARIANTS` in consensus/mutation_report.py names a mutant for each. `History` is in consensus/history.py, and `Order`
in consensus/order.py.

    election safety          at most one leader per term                               History._check_leader
    log matching             index and term identify an entry and its predecessor      History.saving, check_logs
    leader completeness      a leader has all entries committed in earlier terms       History._check_leader
    state machine safety     equal applied index implies equal state                   History.applied
    committed on a quorum    synced by a commit quorum when first committed            History._check_holders
    committed is immutable   no two members commit different entries at one index      History._check_committed
    state ordering           compacted ≤ snapshot ≤ applied ≤ committed ≤ last         Order._check_indexes
    monotonic term           per process; across restarts, as far as it was synced     Order.check, History.started
    monotonic commit         per process                                               Order.check
    monotonic applied        per process; across restarts, from its durable snapshot   Order.check
    monotonic vote           within a term, and across restarts                        Order.check, History.sent
    monotonic machine keys   no key disappears or reverts to an older entry            Order.check_keys

For Paxos, in addition:

    promises are durable     synced before they are sent                               History.sent
    promises are kept        no lower ballot is acknowledged afterwards                History.sent
    elected by a quorum      by the adopted voters; overlaps old commit quorums        History._check_promises

Also checked: quorums follow the latest configuration in the log, one voter changes at a time, a snapshot holds the
membership at its index, and no read is stale. Control plane invariants are in cluster/history.py and lock_history.py.
"""
