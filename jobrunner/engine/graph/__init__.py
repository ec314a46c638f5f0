"""The stage graph: the one description of a job that every front end builds, and that all lower layers read.

    Job(map=...), Job(steps=...) ─┐
    Dataset ──────────────────────┼─► GraphBuilder ─► JobGraph ─┬─► planner:  task counts and edges, for the masters
    Streaming, mrjob ─────────────┘                             └─► shipping: each stage's functions, for the workers

    stages    JobGraph, Stage, Source and StageFunctions, which are immutable
    builder   GraphBuilder, which also adds helper stages, such as those that sample the keys for a sort
    load      the interface of a write whose input depends on its output
    limits    validation of resource requests and call limits

A map stage reads input splits or one-to-one edges, and a reduce stage reads shuffle edges. Either may also have
broadcast edges. An edge carries pairs, which the shuffle sorts and merges, or record batches, which keep their order.
A stage without consumers writes one of the job's outputs, all of which share one lock, one manifest and one commit.

The package performs no I/O. It must not know any front end, or how many tasks a run will have.
"""
