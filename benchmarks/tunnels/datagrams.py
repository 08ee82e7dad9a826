"""A paced UDP sender and a counting receiver, which run in the hosts' namespaces.

    python datagrams.py receive ADDRESS PORT
    python datagrams.py send ADDRESS PORT BYTES PER_S SECONDS

The receiver prints `ready`, then the number of datagrams received. The sender prints the number
sent and the elapsed seconds.

iperf3 uses so much CPU time per datagram that it would be the bottleneck instead of the tunnel.
This is a standalone script that avoids slow imports.
"""

import socket
import sys
import time

# Short enough for a burst to fit in a device queue, long enough to amortise the cost of sleeping.
_BURST_INTERVAL_S = 0.0005
# A sender that is descheduled for longer sends less, instead of catching up in an unrealistic
# burst.
_MAX_BURST_S = 4 * _BURST_INTERVAL_S
_START_TIMEOUT_S = 10.0
_IDLE_TIMEOUT_S = 0.3
_BUFFER_BYTES = 8 << 20
_SO_RCVBUFFORCE = 33  # asm-generic/socket.h


def receive(address: str, port: int) -> int:
    """Count incoming datagrams until the stream stops, and return the count."""
    count, buffer = 0, bytearray(2048)
    with _create_socket(address) as receiver:
        receiver.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER_BYTES)
        receiver.bind((address, port))
        print("ready", flush=True)
        receiver.settimeout(_START_TIMEOUT_S)
        try:
            receiver.recv_into(buffer)
            receiver.settimeout(_IDLE_TIMEOUT_S)
            while True:
                count += 1
                receiver.recv_into(buffer)
        except TimeoutError:
            return count


def send(
    address: str, port: int, size_bytes: int, per_s: float, seconds: float
) -> tuple[int, float]:
    """Send datagrams at a fixed rate, and return the number sent and the elapsed seconds."""
    payload, sent = bytes(size_bytes), 0
    with _create_socket(address) as sender:
        sender.connect((address, port))
        start = before = time.monotonic()
        tokens = 0.0
        while (now := time.monotonic()) < start + seconds:
            tokens += min(now - before, _MAX_BURST_S) * per_s
            before = now
            for _ in range(int(tokens)):
                sender.send(payload)
            sent += int(tokens)
            tokens -= int(tokens)
            time.sleep(_BURST_INTERVAL_S)
        return sent, now - start


def _create_socket(address: str) -> socket.socket:
    return socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM)


if __name__ == "__main__":
    if sys.argv[1] == "receive":
        print(receive(sys.argv[2], int(sys.argv[3])))
    else:
        address, port, size_bytes, per_s, seconds = sys.argv[2:]
        print(*send(address, int(port), int(size_bytes), float(per_s), float(seconds)))
