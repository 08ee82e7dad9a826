"""`meshnet.sync.join`, for a user other than root."""

import sys

from meshnet.cli.lab.hosts import Underlay
from netns.fixtures.programs import read_output, skip_unless_user_can_run

PROGRAM = """
import contextlib, os, signal, socket, sys, time, meshnet
from concurrent.futures import ThreadPoolExecutor

def join(name, **options):
    return meshnet.sync.join(meshnet.MeshConfig(nickname=name, psk=bytes(range(32)), **options))

def find_child():
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with contextlib.suppress(ChildProcessError):
            os.waitpid(pid, os.WNOHANG)
            return pid

def greet(net):
    while True:
        try:
            with net.connect("server", 80) as sock:
                assert sock.getblocking()
                return sock.sendall(b"hello")
        except socket.gaierror:
            time.sleep(0.1)

try:
    with join("server", listen="127.0.0.1:7001") as server, server.listen(80) as listener:
        if (child := os.fork()) == 0:
            server.socket().close()
            sys.exit()
        assert os.waitpid(child, 0)[1] == 0
        with join("client", peers=["127.0.0.1:7001"]) as client, ThreadPoolExecutor() as pool:
            pool.submit(greet, client).result()
            print(listener.accept()[0].recv(5).decode())
            assert client.resolve(server.name)[0] == server.addresses[0]
            while (identity := client.identify(server.addresses[0])) is None:
                time.sleep(0.1)  # The name can resolve before the server's record arrives.
            assert identity.name == server.name
        os.kill(find_child(), signal.SIGKILL)
        try:
            server.wait_failed()
        except meshnet.errors.JoinError:
            print("woken")
except meshnet.errors.JoinError:
    print("raised")
"""


def test_programs_connect_fork_and_notice_the_loss_of_the_overlay():
    skip_unless_user_can_run()
    # Python warns about each fork of a process that has threads.
    command = sys.executable, "-W", "ignore::DeprecationWarning", "-c", PROGRAM
    with Underlay(1) as underlay:
        assert read_output(underlay.hosts[0], *command) == ["hello", "woken", "raised"]
