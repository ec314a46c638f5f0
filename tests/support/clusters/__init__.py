"""Real clusters, and the faults and commands that tests apply to them."""
