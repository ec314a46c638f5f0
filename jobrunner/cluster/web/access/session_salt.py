"""A file in the cluster's directory on which all sessions of browsers depend. `cluster down` replaces it."""

from pathlib import Path

SESSION_SALT_FILE = "session-salt"


def read_session_salt(directory: Path) -> str:
    """Return the salt, which is empty until the cluster's first stop."""
    try:
        return (directory / SESSION_SALT_FILE).read_text()
    except FileNotFoundError:
        return ""
