"""The worker's pure core: consumes instructions and attempt results, and returns actions for the agent.

attempts   the state machine
slots      attempt and slot states, slot selection and ownership
actions    the actions that the agent performs
"""
