"""The leader's control loop. It compares the state with what workers report, and returns commands to propose."""
