"""What a user imports to define and run a job. The public names are exported by `jobrunner` itself.

job.py      Job, Step and Input. A Job validates its arguments and builds its stage graph (see the package `graph`).
"""
