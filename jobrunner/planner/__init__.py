"""Job planning. The client runs the planner once, before it submits the job.

    files ─► splits.py ─► Division ─┐
                           JobSpec ─┼─► build.py ─► JobPlan (plan.py; for workers) and SubmitJob (for the masters)
                          Settings ─┘

    one step        map ─► reduce ─► output
    several steps   1-map ─► 1-reduce ─► 2-map ─► 2-reduce ─► output

In a multi-step job, each map task of a later step reads the output of one task of the previous step.

The package is pure: equal arguments produce equal plans. It must not depend on how a job is executed, or use sockets,
disks or clocks.
"""
