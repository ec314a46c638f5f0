"""The worker's pure core: consumes instructions and attempt results, and returns actions for the agent.

attempts   the state machine
slots      attempt and slot states, and slot selection
actions    the actions that the agent performs
"""
