"""The execution of a job, wherever it runs: from its stage graph to the output of each task.

    in the submitter    graph/ ─► planner/ ─► a plan          graph/ ─► shipping/ ─► a code bundle
    in a task           plan, bundle ─► runtime/ ─► functions/ ─► shuffle/, or a committer

    runtime/     runs one map or reduce attempt
    resume/      keeps the output of finished tasks, and decides which of it may be reused
    shipping/    packs a job's code, and loads it on a worker
    planner/     divides the input into splits, and gives each stage its tasks
    program/     reads the user's code: its source, its bytecode and the values that it can reach
    graph/       the stage graph, which every front end builds
    shuffle/     partitions, sorts, fetches and merges map output
    functions/   what user code calls or is called by: reducers, decorators, keys and the task context

May use: `commit`, `protocol`, `data` and `support`. It knows nothing of scheduling, processes or the replicated log.
Start reading at `graph/stages.py`, and then `runtime/map_task.py`.
"""
