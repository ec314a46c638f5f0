"""Packs a job's functions, modules, values and side files into the code bundle. `runtime.loading` unpacks it."""
