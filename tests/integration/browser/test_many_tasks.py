"""The web UI shows very large jobs without causing a leader election."""

from itertools import count

import pytest
from playwright.sync_api import expect

from jobrunner.client.remote.client import Client
from jobrunner.testing import LocalCluster
from jobrunner.testing.local import wait_until
from tests.integration.browser.conftest import Visit
from tests.integration.browser.jobs import EMPTY


@pytest.fixture(scope="module", params=[2_000, 10_000])
def tasks(request: pytest.FixtureRequest) -> int:
    return int(request.param)


@pytest.fixture(scope="module")
def job(cluster: LocalCluster, tasks: int, tmp_path_factory: pytest.TempPathFactory) -> str:
    """Return a job with many tasks that has just started."""
    home = tmp_path_factory.mktemp("many")
    (home / "lines").write_bytes(b"x\n" * tasks)
    with Client.from_dir(cluster.directory, settings={"input.split_bytes": 2}) as client:
        return client.submit(EMPTY, input=home / "lines", output=home / "out", reducers=1, name="many").id


@pytest.mark.extended
def test_watching_thousands_of_tasks_keeps_leader(cluster: LocalCluster, job: str, tasks: int, visit: Visit) -> None:
    """Followers start an election after half a second without a heartbeat."""
    epoch = cluster.status().epoch
    pages = [visit(master=number).open(f"?job={job}") for number in range(3)]
    for page in pages:
        expect(page.locator(".now")).to_contain_text("committed")
        expect(page.locator("job-timeline canvas").first).to_be_visible()
        expect(page.locator(".stages")).to_contain_text(f"{tasks:,} of {tasks:,}")
    assert cluster.status().epoch == epoch


# Mocks the API for a job with a million map tasks on 100 workers with 10 slots each.
MILLION = """
const [tasks, rows] = [1_000_000, 31_250];
const ask = window.fetch;
const column = (type, value) => {
  const found = new type(rows);
  for (let row = 0; row < rows; row += 1) found[row] = value(row);
  return new Uint8Array(found.buffer).toBase64();
};
const columns = {
  state: column(Uint8Array, () => 2), began_ms: column(Uint32Array, (row) => row * 3),
  ran_ms: column(Uint32Array, (row) => 60 + row % 40), worker: column(Uint16Array, (row) => row % 100),
  read_kib: column(Uint32Array, (row) => row % 4096), written_kib: column(Uint32Array, () => 0),
};
window.fetch = async (path, options) => {
  const from = Number(/columns\\?from=(\\d+)/.exec(path)?.[1]);
  if (from >= 0) return Response.json({ stage: "map", from, tasks, columns });
  const answer = await ask(path, options);
  if (/history$/.test(path)) await new Promise((done) => setTimeout(done, 1000));  // The click comes before.
  if (!/jobs\\/[^/?]+$/.test(path)) return answer;
  const job = await answer.json();
  const stages = [{ ...job.stages[0], tasks, done: tasks, running: 0 }];
  return Response.json({ ...job, stages, state: "committed", finished_at: job.submitted_at });
};
"""


@pytest.mark.extended
def test_million_tasks_are_drawn_on_demand(job: str, visit: Visit) -> None:
    """The data is 25 MB, so it is loaded only after a click."""
    visitor = visit()
    visitor.context.add_init_script(MILLION)
    page = visitor.open(f"?job={job}")
    page.get_by_role("button", name="Load the timeline of 1,000,000 tasks").click()
    expect(page.locator("job-timeline canvas").first).to_be_visible()
    page.get_by_text("As a table").click()
    expect(page.get_by_text("The 200 longest of 1,000,000 attempts")).to_be_visible()
    rows = count(40)

    def says_what_it_is() -> bool:
        """Check the hover text. Charts may be redrawn after the mouse moves while data is still arriving."""
        page.locator("job-timeline .u-over").first.hover(position={"x": 300, "y": 40 + next(rows) % 20})
        return "Drag to zoom" in (page.locator("job-timeline .tip").text_content() or "")

    wait_until(says_what_it_is, what="a tooltip")
