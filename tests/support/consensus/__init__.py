"""Consensus groups, drivers and disks that a test steps by hand."""
