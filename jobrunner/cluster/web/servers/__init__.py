"""HTTP servers.

`frontend` has the security headers and health probes, and each other module serves it in one type of process.
"""
