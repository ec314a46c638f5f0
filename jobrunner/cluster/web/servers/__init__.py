"""HTTP servers.

frontend                            security headers, health probes, dedicated listener
on_master, on_worker, on_client     setup for each kind of host process
"""
