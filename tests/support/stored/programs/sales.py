"""Appends the files in landing/ to a table. Only the first one proves how it writes dates and numbers."""

import jobrunner as jr

if __name__ == "__main__":
    jr.read_csv("landing", incremental=True).write_delta("sales", mode="append", inline=True)
