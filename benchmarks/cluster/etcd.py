"""Three etcd servers, and a client of their lock service.

It calls gRPC directly and keeps one lease for each client, so a cycle costs two requests to the leader. Client
libraries such as aetcd add a third, for a new lease.
"""

import asyncio
import socket
import subprocess
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, suppress
from pathlib import Path

import grpc

messages = grpc.protos("benchmarks/cluster/etcd.proto")

_SERVERS = 3
_WAIT_S_MAX = 60

# A follower forwards a write to a failed leader, and then waits in vain.
_RETRY_S = 0.1


class Member:
    def __init__(self, channel: grpc.aio.Channel, pid: int) -> None:
        def method(service: str, name: str) -> grpc.aio.UnaryUnaryMultiCallable:
            encode = getattr(messages, f"{name}Request").SerializeToString
            decode = getattr(messages, f"{name}Response").FromString
            return channel.unary_unary(f"/{service}/{name}", encode, decode)

        self.pid = pid
        self.status = method("etcdserverpb.Maintenance", "Status")
        self.grant = method("etcdserverpb.Lease", "LeaseGrant")
        self.lock = method("v3lockpb.Lock", "Lock")
        self.unlock = method("v3lockpb.Lock", "Unlock")
        self.put = method("etcdserverpb.KV", "Put")
        self.range = method("etcdserverpb.KV", "Range")

    async def is_leader(self) -> bool:
        status = await self.status(messages.StatusRequest(), wait_for_ready=True, timeout=_WAIT_S_MAX)
        return status.leader == status.header.member_id


class EtcdService:
    def __init__(self, *, leader: Member, follower: Member, leases: list[int]) -> None:
        self._leader = leader
        self._follower = follower
        self._leases = leases
        self.leader_pid = leader.pid

    @asynccontextmanager
    async def lock(self, name: str, client: int) -> AsyncIterator[None]:
        held = await self._leader.lock(messages.LockRequest(name=name.encode(), lease=self._leases[client]))
        yield
        await self._leader.unlock(messages.UnlockRequest(key=held.key))

    async def put(self, key: str, value: bytes) -> None:
        async with asyncio.timeout(_WAIT_S_MAX):
            while True:
                with suppress(grpc.RpcError):
                    await self._follower.put(messages.PutRequest(key=key.encode(), value=value), timeout=_RETRY_S)
                    return

    async def get(self, key: str) -> bytes:
        response = await self._follower.range(messages.RangeRequest(key=key.encode()))
        return response.kvs[0].value


def _free_addresses(count: int) -> list[str]:
    with ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]


@asynccontextmanager
async def etcd_servers(directory: Path, *, clients: int) -> AsyncIterator[EtcdService]:
    addresses = _free_addresses(2 * _SERVERS)
    peer_urls = [f"http://{address}" for address in addresses[_SERVERS:]]
    cluster = ",".join(f"{number}={url}" for number, url in enumerate(peer_urls))
    async with AsyncExitStack() as stack:
        members = []
        for number, peer_url in enumerate(peer_urls):
            client_url = f"http://{addresses[number]}"
            command = ["etcd", f"--name={number}", f"--data-dir={directory}/{number}", f"--initial-cluster={cluster}"]
            command += [f"--listen-client-urls={client_url}", f"--advertise-client-urls={client_url}"]
            command += [f"--listen-peer-urls={peer_url}", f"--initial-advertise-peer-urls={peer_url}"]
            process = stack.enter_context(subprocess.Popen(command))
            stack.callback(process.kill)
            channel = await stack.enter_async_context(grpc.aio.insecure_channel(addresses[number]))
            members.append(Member(channel, process.pid))
        # A member answers once it has a leader.
        (leader,) = [member for member in members if await member.is_leader()]
        members.remove(leader)
        leases = [await leader.grant(messages.LeaseGrantRequest(ttl=3_600)) for _ in range(clients)]
        yield EtcdService(leader=leader, follower=members[0], leases=[lease.id for lease in leases])
