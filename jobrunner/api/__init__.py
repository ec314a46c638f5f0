"""What a user imports to define and run a job. The public names are exported by `jobrunner` itself.

job.py      Job, and its `run` method
graph.py    the builder of jobs whose stages form a DAG
"""
