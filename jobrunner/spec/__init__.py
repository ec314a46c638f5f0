"""User-supplied configuration: settings, formats and job specs, all validated once before anything starts.

    flags ───────┐
    environment ─┼─► load ─► Settings ─► planner, daemons
    file ────────┘
    Job and options ─► JobSpec ─► planner

`settings` is the single source of timeouts and limits; `setting_keys` flattens it into keys, and `named_sections`
handles queues and notification sinks. `load` validates user settings with pydantic. `settings_file` reads settings for
daemons without pydantic, and generates the files in `conf/`.

`job` and `formats` describe a job, and `params` parses its parameters. `plan_values`, `column_types` and `file_counts`
define types shared by several packages.

This package must not depend on job planning or execution, masters or workers.
"""
