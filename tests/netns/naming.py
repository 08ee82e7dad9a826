"""Containers with a private resolv.conf, and the resolvers and servers for the DNS tests."""

import re
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

from meshnet.cli.lab.hosts import Underlay, terminate
from meshnet.client import Client
from meshnet.features.attach.operations import attach
from netns.tools import wait_until

UPSTREAM = Underlay.ipv4(3)
"""The address of the upstream DNS server."""
RESOLV_CONF = f"nameserver {UPSTREAM}\nsearch corp.example\n"
_DNSMASQ_COMMAND = (
    *("dnsmasq", "--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts"),
    *("--local=/#/", "--host-record=www.example.com,198.51.100.7,2001:db8::7"),
    *("--host-record=wiki.corp.example,198.51.100.8", "--mx-host=example.com,www.example.com"),
    f"--txt-record=long.example.com,{','.join(['x' * 250] * 8)}",
)
# Prints the addresses of NAME, or with `-x ADDRESS` its name. On failure, prints the error class.
_GETADDRINFO = r"""
#include <netdb.h>
#include <stdio.h>
int main(int count, char **words) {
    struct addrinfo wish = {.ai_socktype = SOCK_STREAM}, *found;
    char text[256];
    int error = getaddrinfo(words[count - 1], 0, &wish, &found);
    for (; !error && found; found = found->ai_next) {
        int flags = count > 2 ? NI_NAMEREQD : NI_NUMERICHOST;
        error = getnameinfo(found->ai_addr, found->ai_addrlen, text, sizeof text, 0, 0, flags);
        if (!error) puts(text);
    }
    if (error) puts(error == EAI_AGAIN ? "again" : error == EAI_FAIL ? "failed" : "none");
}
"""
_RESOLVED = Path(sys.prefix, "engines", "resolved")
_BUS = """<busconfig><listen>unix:path=/run/dbus/system_bus_socket</listen>
<policy context="default"><allow user="*"/><allow own="*"/>
<allow send_destination="*"/><allow receive_sender="*"/></policy></busconfig>"""
_START_RESOLVED = f"""set -e
cp -a {_RESOLVED} /opt/resolved
cat > /opt/resolved/run <<'END'
#!/bin/sh
for each in /opt/resolved/usr/lib/*-linux-gnu /opt/resolved/lib/*-linux-gnu; do
  export LD_LIBRARY_PATH=$each:$each/systemd:$LD_LIBRARY_PATH
done
PATH=/opt/resolved/usr/bin:/opt/resolved/usr/lib/systemd:/opt/resolved/lib/systemd:/usr/bin
exec "${{0##*/}}" "$@"
END
chmod 755 /opt/resolved/run
for name in resolvectl systemd-resolved dbus-daemon; do
  ln -sf /opt/resolved/run /usr/local/bin/$name
done
grep -q ^systemd-resolve: /etc/passwd || echo systemd-resolve:x:996:996::/:/bin/false >> /etc/passwd
printf '[Resolve]\\nDNS={UPSTREAM}\\nFallbackDNS=\\nLLMNR=no\\n' > /run/resolved.conf
mkdir -p /etc/systemd /run/dbus /run/systemd && cp /run/resolved.conf /etc/systemd/resolved.conf
rm -f /etc/resolv.conf && ln -s /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf
echo '{_BUS}' > /run/bus.conf
"""


def find_skip_reason(*more):
    """Return the reason to skip the DNS tests, or "" if they can run."""
    missing_tools = [
        name for name in ("dig", "dnsmasq", "musl-gcc", *more) if not shutil.which(name)
    ]
    return f"not on this machine: {', '.join(missing_tools)}" if missing_tools else ""


def has_resolved():
    return (_RESOLVED / ".systemd-resolved").exists()


def build_with_musl(directory):
    program = directory / "musl-getaddrinfo"
    command = ["musl-gcc", "-static", "-x", "c", "-o", str(program), "-"]
    subprocess.run(command, input=_GETADDRINFO, text=True, check=True)
    return program


def start_upstream(site):
    namespace = site.underlay.hosts[2]
    site.callback(terminate, [namespace.start(*_DNSMASQ_COMMAND)])
    wait_until(lambda: ":53 " in namespace.run("ss", "-Hltn").stdout, 10, "dnsmasq")


def start_resolved(stack, host):
    """Start systemd-resolved on a `BareHost`, which has a private /etc.

    Returns a function that restarts it without its runtime state.
    """

    def start(*command):
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        process = subprocess.Popen([*host.nsenter_prefix(), *command], **quiet)
        stack.callback(terminate, [process])
        return process

    def start_daemon():
        running[:] = [start("/usr/local/bin/systemd-resolved")]
        wait_until(lambda: UPSTREAM in host.run("resolvectl dns").stdout, 10, "systemd-resolved")

    def restart_without_state():
        terminate(running)
        host.check_output("rm -r /run/systemd/resolve")
        start_daemon()

    running = []
    host.check_output(_START_RESOLVED)
    start("/usr/local/bin/dbus-daemon", "--nofork", "--config-file=/run/bus.conf")
    wait_until(lambda: not host.run("test -S /run/dbus/system_bus_socket").returncode, 10, "D-Bus")
    start_daemon()
    return restart_without_state


class Container:
    """A process with its own network namespace and /etc."""

    def __init__(self, site, resolv_conf=RESOLV_CONF):
        self.box = site.box()
        etc = site.directory / f"etc-{self.box.pid}"
        etc.mkdir()
        self.file = etc / "resolv.conf"
        self.file.write_text(resolv_conf)
        script = f"mount --bind {etc} /etc && exec sleep infinity"
        self._process = self.box.start("unshare", "--mount", "sh", "-c", script)
        self.pid = self._process.pid
        site.callback(self.stop)
        wait_until(lambda: Path(f"/proc/{self.pid}/comm").read_text() == "sleep\n", 10, "its /etc")

    def attach(self, host, *names, addresses=(), **options):
        result = attach(Client(host.api), str(self.pid), addresses, names, **options)
        self.addresses = [each.partition("/")[0] for each in result["addresses"]]
        self.address, self.warnings = self.addresses[0], result["warnings"]
        return self

    def stop(self):
        self._process.kill()
        self._process.wait()
        self.box.close()

    def run(self, *command):
        return self.box.run("nsenter", "-t", str(self.pid), "-m", "--", *map(str, command))

    def dig(self, *args):
        return parse_dig(self.run("dig", *args).stdout)

    def resolve(self, name):
        """Resolve a mesh name and return its IPv4 addresses, sorted."""
        return sorted(self.dig(f"{name}.mesh.internal").answers)


def parse_dig(text):
    """Parse the output of dig."""

    def section(name):
        found = re.search(rf";; {name} SECTION:\n(.*?)\n\n", text, re.S)
        return [line.split(None, 4) for line in found[1].splitlines()] if found else []

    assert "malformed" not in text.lower(), text
    header = re.search(r"status: (\w+).*\n;; flags: (.*?);", text)
    assert header, text
    return SimpleNamespace(
        status=header[1],
        flags=header[2].split(),
        owners={row[0] for row in section("ANSWER")},
        answers=[row[4] for row in section("ANSWER")],
        authority=[(row[0], row[3]) for row in section("AUTHORITY")],
        size=int(re.search(r"rcvd: (\d+)", text)[1]),
        was_tcp="(TCP)" in text,
    )
