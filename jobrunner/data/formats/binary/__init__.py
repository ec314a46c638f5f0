"""Binary formats without columns: `fixed_length` and `whole_files`."""
