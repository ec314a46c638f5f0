"""What job authors write against: built-in reducers, decorators, the task context, and the rules for keys."""
