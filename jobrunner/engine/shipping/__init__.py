"""Shipping of a job's code from the submitter to the processes that run its tasks.

    functions ──► packing/ ──► bundle.py: one blob, which only workers open ──► loading/ ──► functions

The submitter uses all three, but workers never import `packing`. `loop_variables` detects late-binding closures.
"""
