"""ORC files: `format` reads them, and `footer` parses the metadata that the libraries do not expose."""
