"""A minimal helper process that runs commands in network namespaces for `starting.py`.

It reads requests (PID of the namespace's holder, command, stdin, timeout) and writes responses
(status, stdout, stderr). It imports little, as the cost of a spawn grows with the parent's memory.
"""

import ctypes
import marshal
import os
import signal
import sys

_MFD_CLOEXEC = 1  # memfd.h
_libc = ctypes.CDLL(None, use_errno=True)


def _spawn(holder: int, command: list[str], files: list[int]) -> int:
    original, target = (os.open(f"/proc/{pid}/ns/net", os.O_RDONLY) for pid in ("self", holder))
    try:
        os.setns(target, os.CLONE_NEWNET)
        streams = [(os.POSIX_SPAWN_DUP2, file, number) for number, file in enumerate(files)]
        return os.posix_spawnp(
            command[0], command, os.environ, file_actions=streams, setsigdef=[signal.SIGPIPE]
        )
    finally:
        os.setns(
            original, os.CLONE_NEWNET
        )  # Otherwise this process would keep the namespace alive.
        os.close(original)
        os.close(target)


def _run(holder: int, command: list[str], stdin: bytes, timeout_s: float) -> tuple[object, ...]:
    # conda's Python lacks `os.memfd_create`.
    files = [_libc.memfd_create(name, _MFD_CLOEXEC) for name in (b"input", b"output", b"errors")]
    try:
        os.pwrite(files[0], stdin, 0)
        child = _spawn(holder, command, files)
        signal.signal(signal.SIGALRM, lambda *_: os.kill(child, signal.SIGKILL))
        signal.setitimer(signal.ITIMER_REAL, timeout_s)
        status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        remaining_s, _ = signal.setitimer(signal.ITIMER_REAL, 0)
        outputs = [os.pread(file, os.fstat(file).st_size, 0) for file in files[1:]]
        return status if remaining_s else None, *outputs
    except OSError as error:
        return 127, b"", str(error).encode()
    finally:
        for file in files:
            os.close(file)


if __name__ == "__main__":
    while sys.stdin.buffer.peek():
        sys.stdout.buffer.write(marshal.dumps(_run(*marshal.load(sys.stdin.buffer))))
        sys.stdout.buffer.flush()
