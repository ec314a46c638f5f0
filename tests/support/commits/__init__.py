"""Plans, disks and outputs for tests of the commit protocols."""
