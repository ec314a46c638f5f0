"""Scheduling policy: which task runs next, and on which worker. Runs on the leader; its state is not replicated."""
