"""The replicated state, its commands and its snapshot format."""
