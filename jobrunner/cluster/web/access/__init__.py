"""Who may use the web UI and the REST API.

authorization    roles, signed tokens, origin checks
login            browser sign-in
run_link         the sign-in link that `jobrunner run` prints
"""
