"""User-supplied configuration: settings and parameters, all validated once before anything starts.

    flags, environment, file ─► setting_sources ─► setting_validator ─► Settings ─► planner, cluster.toml, daemons
                                                          ▲                ▲
                                                   setting_models ─► generate ─► structs.py, conf/*.toml

`models` declares every timeout and limit as pydantic models. `generate` copies them to the structs in
`settings`, which all other code reads. `load` is the way in, and runs the validator only if a user has given a setting.
`cluster_file` writes cluster.toml.

`params` parses the parameters of a job. `plan_values`, `column_types`, `error_policy`, `notes` and `file_counts`
define types shared by several packages. `wording` has parts of error messages.

This package must not depend on job planning or execution, masters or workers.
"""
