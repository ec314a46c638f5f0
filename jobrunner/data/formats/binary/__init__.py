"""Binary formats without columns: `fixed`, `sequence`, `warc` (with `http_bodies`) and `whole_files`."""
