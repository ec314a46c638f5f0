"""The names of Iceberg's files, for modules that must not import pyiceberg."""

METADATA_SUFFIX = ".metadata.json"
VERSION_HINT = "metadata/version-hint.text"
