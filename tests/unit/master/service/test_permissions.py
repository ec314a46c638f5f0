"""Every message with every role. A new request fails here until it is given a place."""

import asyncio
from types import SimpleNamespace
from typing import get_args
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from jobrunner.master.service.handlers import RequestDispatcher
from jobrunner.master.service.permissions import check_permitted
from jobrunner.protocol.messages import AnyMessage
from jobrunner.protocol.rpc.tokens import AccessRole, Grant, GrantKind
from jobrunner.support.errors import Denied

REQUESTS = {
    AccessRole.VIEW: """FindJobs GetAttempts GetChanges GetCluster GetClusterEvents GetColumns GetHistory GetJob
        GetMasters GetSlots ListJobs ListLocks WaitJob""",
    AccessRole.SUBMIT: "HaveBlobs KillJob NewTemporaryUrl PrioritizeJob PutBlob SubmitJob SubmitWithBlobs",
    AccessRole.OPERATE: "DrainWorker ForceRelease ForgetWorker TransferLeadership",
}
FOR_THE_CLUSTER_TOKEN = """
    AddMaster PromoteMaster RemoveMaster AwaitGrant CloseClient KeepAlive OpenClient OperationRequest ReadKeys WatchKeys
    DrainSession GetMapOutputs GetWinners LeaveCluster OfferBlocks RegisterWorker Report ReportLostOutput ReserveCalls
    RevokeTokens ScaleWorkers WorkerHeartbeat
"""
MESSAGES = {kind.__name__: kind for kind in get_args(AnyMessage)}


def message(name: str, user: str) -> msgspec.Struct:
    values = dict.fromkeys(MESSAGES[name].__struct_fields__, user)
    if name == "GetJob":
        values["wants_script"] = False
    if name == "SubmitWithBlobs":
        values["job"] = message("SubmitJob", user)
    return MESSAGES[name](**values)


def permitted(role: AccessRole, *, owner: str) -> set[str]:
    master = Mock(barrier=AsyncMock())
    master.state.job.return_value = SimpleNamespace(submit=message("SubmitJob", owner))
    names = set()
    for name in MESSAGES:
        try:
            asyncio.run(check_permitted(Grant(GrantKind.TOKEN, role, "ann", 0, 0), message(name, owner), master))
        except Denied:
            continue
        names.add(name)
    return names


def test_role_view_cannot_ask_for_a_script() -> None:
    request = MESSAGES["GetJob"]("j", wants_script=True)
    with pytest.raises(Denied, match="needs the role submit"):
        asyncio.run(check_permitted(Grant(GrantKind.TOKEN, AccessRole.VIEW, "ann", 0, 0), request, Mock()))


def test_every_request_has_a_place() -> None:
    handled = {kind.__name__ for kind in RequestDispatcher(Mock())._handlers}
    assert handled <= set(" ".join([*REQUESTS.values(), FOR_THE_CLUSTER_TOKEN]).split())


@pytest.mark.parametrize("role", AccessRole)
def test_role_permits_exactly_its_requests(role: AccessRole) -> None:
    expected = {name for needed, names in REQUESTS.items() if needed <= role for name in names.split()}
    assert permitted(role, owner="ann") == expected
    expected -= {"SubmitJob", "SubmitWithBlobs"}
    if role < AccessRole.OPERATE:
        expected -= {"KillJob", "PrioritizeJob"}
    assert permitted(role, owner="bob") == expected
