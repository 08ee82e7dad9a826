"""A sample application: a peer with an in-memory device, persistent state, channels and messages.

It uses the library as the first release documents it, and runs under both that release and the
current one. Adapting it to a change of the library would therefore hide a compatibility break.

    library_user.py NICKNAME STATE_DIRECTORY [PEER]

It first prints its identity and its persisted state as one line of JSON. After reading a line from
stdin, it exchanges data with a second instance (one of the two is given PEER), prints what it
received, and exits when stdin closes.
"""

import asyncio
import json
import sys

import meshnet
from meshnet import Channel, FileState, Mesh, MeshConfig
from meshnet.crdt import Counter, LwwMap, LwwRegister, OrMap, OrSet
from meshnet.testing import MemoryPort

BROADCAST, EXPERIMENTAL = b"\xff" * 6, b"\x88\xb5"
TIMEOUT_S = 10.0


class Shared:
    """One channel of each CRDT type."""

    def __init__(self, mesh: Mesh) -> None:
        self.motto: Channel[LwwRegister] = mesh.channel("motto", LwwRegister)
        self.names: Channel[LwwMap] = mesh.channel("names", LwwMap)
        self.members: Channel[OrSet] = mesh.channel("members", OrSet)
        self.tasks: Channel[OrMap] = mesh.channel("tasks", OrMap)
        self.starts: Channel[Counter] = mesh.channel("starts", Counter)

    async def write(self, nickname: str) -> None:
        await self.motto.update(LwwRegister.put, b"one for all")
        await self.names.update(LwwMap.put, "left behind", b"")
        await self.names.update(LwwMap.put, nickname, b"10.32.0.5")
        await self.names.update(LwwMap.remove, "left behind")
        await self.members.update(OrSet.add, nickname)
        await self.members.update(OrSet.add, "nobody")
        await self.members.update(OrSet.remove, "nobody")
        await self.tasks.update(OrMap.put, f"of {nickname}", b"to stay")
        await self.starts.update(Counter.add, 1)

    def has_converged(self) -> bool:
        """Check each collection, because channels replicate independently of each other."""
        values = self.read()
        return all(len(values[name]) == 2 for name in ("names", "members", "tasks")) and (
            "left behind" not in values["names"]
        )

    def read(self) -> dict[str, object]:
        motto = self.motto.value.value
        return {
            "motto": motto.decode() if motto is not None else None,
            "names": {key: value.decode() for key, value in sorted(self.names.value.items())},
            "members": sorted(self.members.value),
            "tasks": {key: value.decode() for key, value in sorted(self.tasks.value.items())},
            "starts": self.starts.value.value,
        }


def print_json(**facts: object) -> None:
    print(json.dumps(facts), flush=True)


async def read_line() -> str:
    return await asyncio.to_thread(sys.stdin.readline)


async def exchange_frames(port: MemoryPort, nickname: str) -> list[str]:
    """Exchange a broadcast and then a unicast frame with the other peer; return the payloads."""
    ours = b"\x02" + nickname.encode().ljust(5, b"\0")[:5]
    port.send(BROADCAST + ours + EXPERIMENTAL + b"to everybody")
    first = await port.receive(timeout_s=TIMEOUT_S)
    port.send(first[6:12] + ours + EXPERIMENTAL + b"to you alone")
    second = await port.receive(timeout_s=TIMEOUT_S)
    return [first[14:].decode(), second[14:].decode()]


async def main(nickname: str, directory: str, *peers: str) -> None:
    state, port = FileState(directory), MemoryPort()
    config = MeshConfig(nickname=nickname, listen="127.0.0.1:0", psk=b"k" * 32, degree=8)
    kept = list(state.targets)
    try:
        async with Mesh(config, port, state) as mesh, mesh.read("greetings") as greetings:
            shared = Shared(mesh)
            while any(channel.is_behind for channel in vars(shared).values()):
                await asyncio.sleep(0.01)
            print_json(
                package=meshnet.__file__,
                name=str(mesh.name),
                address=mesh.address,
                kept=kept,
                values=shared.read(),
            )
            if not await read_line():
                return
            await shared.write(nickname)
            for peer in peers:
                mesh.connect(peer)
            await mesh.wait_connected(timeout_s=TIMEOUT_S)
            frames = await exchange_frames(port, nickname)
            [other] = mesh.connected_peers()
            await mesh.send(other, "greetings", f"from {nickname}".encode())
            greeting = await anext(aiter(greetings))
            async with asyncio.timeout(TIMEOUT_S):
                changes = shared.starts.changes()
                while shared.starts.value.value < 2:
                    await anext(changes)
                while not shared.has_converged():
                    await asyncio.sleep(0.01)
            report = mesh.report()
            print_json(
                frames=frames,
                greeting=greeting.payload.decode(),
                values=shared.read(),
                peers={peer["nickname"]: peer["reachable"] for peer in report["peers"]},
                connections=[
                    [each["nickname"], each["state"], each["encrypted"]]
                    for each in report["connections"]
                ],
            )
            await read_line()
    finally:
        state.close()
        port.close()


asyncio.run(main(*sys.argv[1:]))
