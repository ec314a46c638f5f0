"""Plain values that describe a job. They are here so that the packages below the planner can read them."""
