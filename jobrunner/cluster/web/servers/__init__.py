"""HTTP servers.

`frontend` has the security headers and health probes, and the other modules set it up for each type of process.
"""
