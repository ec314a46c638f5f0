"""Shipping of a job's code from the submitter to the processes that run its tasks.

    functions ──► packing/ ──► bundle.py: one blob, which only workers open ──► loading/ ──► functions

Workers never import `packing`. `loop_variables` detects functions that would see a later round's value.
`variables` passes the environment variables of `env=`, and `arguments` the program's command line.
"""
