"""A job's progress in a real marimo notebook."""

import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from playwright.sync_api import Browser

from jobrunner.cluster.directory import free_ports
from jobrunner.testing.local import wait_until

NOTEBOOK = """
import marimo

app = marimo.App()

@app.cell
def _():
    import os
    import time

    import jobrunner as jr

    def wait(path):
        while not os.path.exists(path):
            time.sleep(0.1)
        return path

    count = jr.from_items([os.path.abspath("go")]).map(wait).count(masters=1)
    f"counted {count}"
"""


@pytest.mark.extended
def test_progress_links_to_the_running_job(browser: Browser, tmp_path: Path) -> None:
    (tmp_path / "book.py").write_text(NOTEBOOK)
    (port,) = free_ports("127.0.0.1", 1)
    command = [sys.executable, "-m", "marimo", "run", "book.py", "--headless", "--port", str(port)]

    with subprocess.Popen(command, cwd=tmp_path) as server, browser.new_context() as context:
        try:
            connections = psutil.Process(server.pid).net_connections
            wait_until(lambda: any(each.status == psutil.CONN_LISTEN for each in connections()), what="marimo")
            context.set_default_timeout(120_000)
            notebook = context.new_page()
            notebook.goto(f"http://127.0.0.1:{port}")
            notebook.get_by_text("elapsed").wait_for()

            web_ui = context.new_page()
            web_ui.goto(notebook.get_by_role("link", name="web UI").get_attribute("href") or "")
            web_ui.get_by_text("running for").first.wait_for()

            (tmp_path / "go").touch()
            notebook.get_by_text("counted 1").wait_for()
        finally:
            server.terminate()
