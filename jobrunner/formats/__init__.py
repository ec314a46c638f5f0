"""Input and output formats: how bytes become records and back. `storage` provides the bytes."""
