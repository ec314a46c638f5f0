"""The replicated state machine: rules that apply log commands to the state, identically on every master."""
