"""The masters' state machine and controller without I/O, and their invariants."""
