"""The settings, which are validated once before anything starts.

    flags, environment, file ─► sources ─► validator ─► structs.Settings ─► planner, cluster.toml, daemons

`models` declares them for pydantic, and `.ci/generate_settings.py` copies them to `structs`, which all other code
reads. `loader` is the entry point, and runs the validator only if a user has given a setting.
"""
