"""Jobs that tests submit, with their expected results."""
