"""Job planning. The client runs the planner once, before it submits the job.

    JobRequest ─► workloads.py ─┐
                         files ─┴─► splits.py ─► InputDivision ─► build.py ─► JobPlan (plan.py), for the workers
                                                                          └─► SubmitJob, for the masters

A JobRequest (request.py) is a stage graph with the options of one run. The planner gives each stage its number of
tasks (task_rules.py), and adds the side stages that write named outputs, or rows regrouped by partition directory. The
plan embeds the submitter's settings, so all attempts of a job use the same values.

The package is pure: equal arguments produce equal plans. It must not depend on how a job is executed, or use sockets,
disks or clocks.
"""
