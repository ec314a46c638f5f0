"""Commits on real file systems.

`test_file_systems.py` starts each file system in private namespaces, and runs pytest again inside them. The tests in
the files named `on_*.py` run only there.
"""
