"""Binary formats without columns: `fixed_length`, `sequence`, `warc` (with `http_bodies`) and `whole_files`."""
