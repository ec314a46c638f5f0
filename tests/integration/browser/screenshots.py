"""Screenshots for docs/reference/web.md, taken from a real cluster: `python -m tests.integration.browser.screenshots`.

The jobs sleep instead of computing, so the screenshots look the same on any machine. The font is Inter, if installed.
"""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from playwright.sync_api import Page, expect, sync_playwright

from jobrunner.testing import LocalCluster
from tests.integration.browser.conftest import CHROMIUM, SETTINGS
from tests.integration.browser.jobs import write_input

# Examples use docs/ as input, and jobs skip paths with such a name.
PICTURES = Path(__file__).parents[3] / "docs" / "_images"
FONT = """<match target="pattern"><test name="family" qual="any"><string>{}</string></test>
<edit name="family" mode="prepend" binding="strong"><string>Inter</string></edit></match>"""
FONTS = f"""<?xml version="1.0"?><!DOCTYPE fontconfig SYSTEM "fonts.dtd">
<fontconfig>{"".join(map(FONT.format, ["system-ui", "sans", "DejaVu Sans"]))}
<include>/etc/fonts/fonts.conf</include></fontconfig>"""
SHOP = """
import time

from jobrunner import Job, Sum


def amounts(line):
    customer, amount = line.split(",")
    yield customer, int(amount)


def clicks(line):
    time.sleep(len(line) / 20_000)
    for number, user in enumerate(line.split()):
        yield ("guest" if number % 3 else user), 1


def add(user, ones):
    total = sum(ones)
    time.sleep(min(3, total / 8_000))
    yield user, total


revenue = Job(map=amounts, reduce=Sum(), name="revenue")
sessions = Job(map=clicks, reduce=add, name="sessions")
"""


class Shop:
    """A user's project directory, with a job module, its input and a cluster in `.jobrunner`."""

    def __init__(self, home: Path) -> None:
        self.home = home
        (home / "shop.py").write_text(SHOP)
        texts = [" ".join(f"user-{(n * 7 + day) % 97}" for n in range(1000 + 217 * (day % 7))) for day in range(48)]
        write_input(home, *texts, name="clicks")
        write_input(home, "ana,120", "eve,12 EUR", "bob,75", name="orders")

    def run(self, *words: str) -> str:
        """Run a command and return its output."""
        argv = [sys.executable, "-m", "jobrunner", *words]
        return subprocess.run(argv, cwd=self.home, capture_output=True, text=True, check=False).stdout.strip()


def save(page: Page, url: str, name: str, *, height: int, dark: bool = False) -> None:
    page.set_viewport_size({"width": 1200, "height": height})
    page.emulate_media(color_scheme="dark" if dark else "light")
    page.goto(url)
    well_under_way = page.get_by_role("cell", name=re.compile(r"^\d\d of \d+"))
    expect(well_under_way.or_(page.locator("job-timeline canvas")).first).to_be_visible()
    page.screenshot(path=PICTURES / f"{name}.png")


def main() -> None:
    PICTURES.mkdir(exist_ok=True)
    os.environ["LOGNAME"] = "ana"
    with tempfile.TemporaryDirectory(prefix="shop-") as directory:
        home = Path(directory)
        (home / "fonts.conf").write_text(FONTS)
        os.environ["FONTCONFIG_FILE"] = str(home / "fonts.conf")
        with LocalCluster(masters=3, workers=3, directory=home / ".jobrunner", settings=SETTINGS):
            shop = Shop(home)

            for day in range(17, 20):
                slow = shop.run("submit", "shop.py:sessions", "clicks/", "--output", f"2026-12-{day}/sessions")
                shop.run("wait", slow)
            failed = shop.run("submit", "shop.py:revenue", "orders/", "--output", "2026-12-20/revenue")
            shop.run("wait", failed)

            with sync_playwright() as playwright:
                browser = playwright.chromium.launch(executable_path=CHROMIUM)
                page = browser.new_page()
                page.goto(shop.run("ui", "--no-browser"))
                expect(page.locator(".health")).to_contain_text("leader")
                url = page.url
                save(page, f"{url}?job={failed}", "failed", height=500)
                save(page, f"{url}?job={slow}", "job", height=830, dark=True)
                shop.run("submit", "shop.py:sessions", "clicks/", "--output", "2026-12-20/sessions")
                save(page, url, "jobs", height=440)
                browser.close()


if __name__ == "__main__":
    main()
