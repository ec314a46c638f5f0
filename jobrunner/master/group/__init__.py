"""The group of masters: membership changes, peer connections, bootstrap, backups and corruption checks."""
