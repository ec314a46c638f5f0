"""Deletion of the results that killed clients have left in `output.temporary_url`."""

import asyncio
import logging

from jobrunner.data.storage.options import StorageOptions
from jobrunner.data.storage.temporary import delete_temporary, is_leased, list_temporary_urls, temporary_name
from jobrunner.data.storage.urls import shown_url
from jobrunner.protocol.client import ListJobs
from jobrunner.protocol.rpc.client import MasterClient
from jobrunner.protocol.rpc.dialer import jittered
from jobrunner.protocol.status import JobList
from jobrunner.support.settings.structs import OutputSection, Settings
from jobrunner.support.system.clock import parse_rfc3339, wall_ms

logger = logging.getLogger(__name__)


async def sweep_results(masters: MasterClient, cluster_id: str, settings: Settings) -> None:
    """Delete expired results until cancelled."""
    section = settings.output
    while section.temporary_url:
        await asyncio.sleep(jittered(section.temporary_ttl_ms / 1000))
        try:
            with StorageOptions(settings.storage).applied():
                await _delete_expired(masters, cluster_id, section)
        except Exception as error:
            # Each storage library raises its own exception types.
            logger.warning("output.temporary_url: cannot delete expired results: %s", shown_url(str(error)))


async def _delete_expired(masters: MasterClient, cluster_id: str, section: OutputSection) -> None:
    before_ms = wall_ms() - section.temporary_ttl_ms
    urls = await asyncio.to_thread(list_temporary_urls, section.temporary_url, cluster_id, before_ms=before_ms)
    in_use = await _names_in_use(masters, since_ms=before_ms) if urls else set()

    for url in urls:
        if temporary_name(url) not in in_use and not await asyncio.to_thread(is_leased, url, since_ms=before_ms):
            await asyncio.to_thread(delete_temporary, url)


async def _names_in_use(masters: MasterClient, *, since_ms: int) -> set[str]:
    names = set[str]()
    request = ListJobs()
    while True:
        page = await masters.call(request)
        assert isinstance(page, JobList)
        for job in page.jobs:
            if not (job.cleaned_up and job.finished_at) or parse_rfc3339(job.finished_at) >= since_ms:
                names.add(temporary_name(job.output))
        if page.next is None:
            return names
        request = ListJobs(after=page.next)
