"""The Raft algorithm without I/O. `engine` is its only entry point."""
