"""Other programs that tests download and run."""
