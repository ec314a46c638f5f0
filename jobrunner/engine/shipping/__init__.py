"""Shipping of a job's code from the submitter to the processes that run its tasks.

    functions ──► packing/ ──► bundle.py: one blob, which only workers open ──► loading/ ──► functions

The submitter uses all three. Workers never import `packing`. `loop_variables` checks functions before they are shipped.
"""
