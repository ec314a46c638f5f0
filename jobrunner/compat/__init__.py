"""Front ends that run Hadoop Streaming and mrjob jobs unchanged. They only build ordinary jobs.

    streaming.py    command_line.py ─┬─► steps.py ─► Job
    mrjob_jobs.py   a script ────────┘   with Hadoop's properties (properties.py)

Each map or reduce task is a chain of filters, which pass blocks of lines to each other:

    input_formats.py ─► mapper ─► combiner ─► shuffle ─► reducer ─► output          tasks.py

    programs.py       an external program                 workspace.py    its directory, environment and counters
    mrjob_tasks.py    the functions of an MRJob           key_fields.py   Hadoop's partitioners and comparator
    java_classes.py   aggregate, field selection          lines.py        operations on blocks of lines
    mrjob_groups.py   a shortcut for counting jobs

May use: every package but `cli` and `testing`.
Start reading at `streaming.py`.
"""
