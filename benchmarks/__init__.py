"""Benchmarks of jobrunner beside its alternatives. Start with README.md, or `python -m benchmarks --help`."""
