#!/usr/bin/env bash
# Runs a mesh of three peers and checks it, in the first mode that this machine permits: tools/demo.sh
#   root      three hosts in network namespaces
#   rootless  the same, in a user namespace
#   loopback  three processes on 127.0.0.1, without a network device
# The probe that selects the mode runs no code of meshnet, so a bug fails the demo and never causes a fallback.

# shellcheck source=tools/lib.sh
. "$(dirname "$0")/lib.sh"

python=$repo/.venv/bin/python

# probe UNSHARE_OPTION...: uses what a lab needs, in a temporary network namespace, and prints any error.
probe() {
  # shellcheck disable=SC2016  # the inner shell expands them
  unshare "$@" --net sh -ec '
    setpriv --pdeathsig KILL nsenter -t $$ -n "$0" -c pass
    ip link set lo up
    ip link add bridge0 type bridge
    ip link add veth0 type veth peer name veth1
    ip tuntap add tap0 mode tap
    ping -n -c 1 127.0.0.1
    ping -n -c 1 ::1' "$python" 2>&1 >/dev/null
}

# list_obstacles: prints what prevents a lab, with the remedies.
list_obstacles() {
  local pair
  for pair in ip:iproute2 ping:iputils-ping {unshare,nsenter,setpriv}:util-linux; do
    command -v "${pair%:*}" >/dev/null || echo "${pair%:*} is missing: install the package ${pair#*:}"
  done
  "$python" -c 'from meshnet.cli.lab.commands import list_obstacles; print(*list_obstacles("NET_RAW"), sep="\n")'
}

tools/bootstrap.sh demo

if is_root && error=$(probe); then
  say 'demo mode: root (the full demo), because this process can create network namespaces and TAP devices'
elif rootless_error=$(probe --user --map-root-user); then
  say 'demo mode: rootless (the full demo), because this process can create network namespaces only in a user namespace'
else
  obstacles=$(list_obstacles)
  say 'demo mode: loopback, because this process cannot set up hosts in network namespaces:'
  sed 's/^/  - /' <<<"${obstacles:-the probe failed (${error:-$rootless_error}): the kernel needs bridges, veth, TAP and IPv6}"
  say 'skipped: the node daemon, TAP devices, ping over IPv4 and IPv6, and TCP throughput'
  say "for the full demo, fix the above and run make demo again$(is_root || echo ', or run: sudo make demo')"
  say 'running examples/three_peers.py'
  exec "$python" examples/three_peers.py
fi
exec "$python" -m meshnet lab run --hosts 3 --check
