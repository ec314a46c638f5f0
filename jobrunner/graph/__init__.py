"""Job definitions, which every front end builds."""
