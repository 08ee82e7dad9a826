"""A faulty system bus costs the add-on's pod a warning, and never blocks its start."""

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from meshnet.node.pod import networkd


@pytest.mark.parametrize(
    "reply",
    [b"", b"REJECTED EXTERNAL\r\n", b"OK 0123456789abcdef0123456789abcdef\r\n"],
    ids=["silent", "refusing", "silent after the authentication"],
)
def test_failed_reload_is_only_logged(tmp_path_factory, monkeypatch, caplog, reply):
    def serve():
        with listener.accept()[0] as connection, connection.makefile("rb") as requests:
            connection.settimeout(30)
            requests.readline()
            connection.sendall(reply)
            requests.read()

    run_dir = tmp_path_factory.mktemp("r")
    for name in ("dbus", "systemd/netif"):
        (run_dir / name).mkdir(parents=True)
    (run_dir / "systemd/netif/state").touch()
    monkeypatch.setattr(networkd, "_RELOAD_TIMEOUT_S", 0.2)
    with socket.socket(socket.AF_UNIX) as listener, ThreadPoolExecutor() as pool:
        listener.bind(str(run_dir / "dbus/system_bus_socket"))
        listener.listen()
        listener.settimeout(30)
        served = pool.submit(serve)
        networkd.exempt_devices(run_dir, "absent0", None)
        served.result()
    assert [record.levelname for record in caplog.records] == ["WARNING"]
