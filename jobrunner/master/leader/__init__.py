"""The leader's control loop, which reconciles the state with worker reports and returns commands to propose."""
