"""Sample data, and readers of files, tables and databases."""
