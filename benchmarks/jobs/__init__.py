"""Jobs with map and reduce functions."""
