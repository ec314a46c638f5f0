"""HTTP servers. `frontend` has the security headers and health probes, and the others set it up for a process."""
