"""The worker's pure core: it takes instructions and attempt results, and returns actions for the agent."""
