"""The requests that a personal token may send to a master. All other requests need the cluster token."""

import msgspec

from jobrunner.master.service.lock_handlers import StateAccess
from jobrunner.protocol import client, cluster, locks, status
from jobrunner.protocol.rpc.tokens import AccessRole, Grant, check_owner
from jobrunner.support.errors import Denied

_ROLES: dict[type, AccessRole] = {
    client.FindJobs: AccessRole.VIEW,
    client.GetAttempts: AccessRole.VIEW,
    client.GetCluster: AccessRole.VIEW,
    client.GetClusterEvents: AccessRole.VIEW,
    client.GetColumns: AccessRole.VIEW,
    client.GetHistory: AccessRole.VIEW,
    client.GetJob: AccessRole.VIEW,
    client.ListJobs: AccessRole.VIEW,
    client.WaitJob: AccessRole.VIEW,
    cluster.GetMasters: AccessRole.VIEW,
    cluster.GetSlots: AccessRole.VIEW,
    locks.ListLocks: AccessRole.VIEW,
    status.GetChanges: AccessRole.VIEW,
    client.HaveBlobs: AccessRole.SUBMIT,
    client.KillJob: AccessRole.SUBMIT,
    client.PrioritizeJob: AccessRole.SUBMIT,
    client.PutBlob: AccessRole.SUBMIT,
    client.SubmitJob: AccessRole.SUBMIT,
    client.SubmitWithBlobs: AccessRole.SUBMIT,
    cluster.NewTemporaryUrl: AccessRole.SUBMIT,
    client.TransferLeadership: AccessRole.OPERATE,
    cluster.DrainWorker: AccessRole.OPERATE,
    cluster.ForgetWorker: AccessRole.OPERATE,
    locks.ForceRelease: AccessRole.OPERATE,
}


async def check_permitted(grant: Grant, message: msgspec.Struct, master: StateAccess) -> None:
    """Raise Denied unless the holder of `grant` may send this request. Also raises NotLeader and UnknownJob."""
    grant.require(_ROLES.get(type(message)))
    if isinstance(message, client.GetJob) and message.wants_script:
        grant.require(AccessRole.SUBMIT)
    if isinstance(message, client.SubmitWithBlobs):
        message = message.job
    if isinstance(message, client.SubmitJob) and message.user != grant.user:
        raise Denied(f"cannot submit a job as {message.user}, because the token belongs to {grant.user}")
    if isinstance(message, client.KillJob | client.PrioritizeJob):
        await master.barrier()  # Makes the following read linearizable.
        check_owner(grant.role, grant.user, owner=master.state.job(message.job).submit.user)
