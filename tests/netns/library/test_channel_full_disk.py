"""A channel on a full 1 MiB tmpfs rejects writes, keeps its data and recovers."""

import subprocess
import sys
from pathlib import Path

DISK_BYTES = 2**20

_FILL_THE_DISK = """
import asyncio, sys
from pathlib import Path
from meshnet import Mesh, MeshConfig
from meshnet.crdt import LwwMap
from meshnet.errors import StateError
from meshnet.store.state import FileState

directory = Path(sys.argv[1])
others = directory / "others"
others.write_bytes(bytes(300_000))

def mesh(state):
    return Mesh(MeshConfig(listen="127.0.0.1:0", psk=bytes(32)), state=state)

async def main():
    acknowledged = {}
    state = FileState(directory / "state")
    async with mesh(state) as peer:
        large = peer.channel("large", LwwMap)
        while True:
            key = str(len(acknowledged))
            try:
                await large.update(LwwMap.put, key, bytes(5000))
            except StateError as error:
                line = str(error)
                break
            acknowledged[key] = bytes(5000)
        assert "No space left on device" in line, line
        assert "free space" in line, line
        assert "\\n" not in line
        assert len(acknowledged) > 50, "the disk filled up too early"
        assert dict(large.value.items()) == acknowledged, "only the failed write is rolled back"
        try:
            await large.update(LwwMap.put, "again", bytes(5000))
            raise SystemExit("a write succeeded on a full disk")
        except StateError:
            pass
        others.unlink()
        await large.update(LwwMap.put, "recovered", b"")
        acknowledged["recovered"] = b""
    state.close()
    state = FileState(directory / "state")
    async with mesh(state) as peer:
        assert dict(peer.channel("large", LwwMap).value.items()) == acknowledged
    state.close()
    print("ok")

asyncio.run(main())
"""


def test_channel_rejects_writes_on_a_full_disk_and_recovers(tmp_path: Path) -> None:
    mount = f"mount -t tmpfs -o size={DISK_BYTES} none {tmp_path}"
    wrapper = ("unshare", "--mount", "sh", "-ec", f'{mount}; exec "$@"', "sh")
    result = subprocess.run(
        [*wrapper, sys.executable, "-c", _FILL_THE_DISK, str(tmp_path)],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    assert result.stdout == "ok\n"
