"""What users ask for: settings, formats and job specs. All of it is checked once, before anything starts.

    flags ───────┐
    environment ─┼─► load ─► Settings ─► planner, daemons
    file ────────┘
    Job and options ─► JobSpec ─► planner

`settings.py` is the only list of timeouts and limits. `load.py` reads settings for people and explains mistakes, with
pydantic. `settings_file.py` reads them for daemons, without it, and writes the files in `conf/`.

`plan_values.py` has the values of a plan that several packages share. `params.py` converts a job's parameters.

The package must not know how a job is planned or run, or what a master or a worker is.
"""
