"""Jobs, tasks and shuffles that run in the test's own process."""
