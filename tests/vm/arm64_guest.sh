#!/bin/bash
# Runs in the guest of test_vm_arm64.py, in a clone: tests/vm/arm64_guest.sh SETUP INSTALL [ping-only]
# SETUP and INSTALL are the installation guide's commands. Two hosts in namespaces share the installed program, but no state.

set -euo pipefail
setup=$1 install=$2 scope=${3-}
# The guest has no network. Bytecode is compiled at the first import or by `meshnet install`, and not twice.
export PATH=/usr/local/bin:/usr/sbin:/usr/bin PIP_NO_INDEX=1 PIP_FIND_LINKS=/wheels PIP_COMPILE=0
pids=()

step() { echo "--- $SECONDS s: $*"; }

# on HOST COMMAND...
on() { nsenter -t "${pids[$1]}" --net --mount --uts env -C "$PWD" "${@:2}"; }

# eventually COMMAND...
eventually() {
  local deadline=$((SECONDS + 60))
  until "$@"; do
    ((SECONDS < deadline)) || { echo "timed out: $*"; return 1; }
    sleep 1
  done
}

print_logs() {
  local host
  for host in "${!pids[@]}"; do on "$host" tail -n 15 /var/log/meshnet.log || true; done
}
trap '[ $? = 0 ] || print_logs' EXIT

# download CLIENT ADDRESS: fails with status 124 if the connection's packets are dropped.
download() {
  on 2 ip netns exec "$1" timeout 3 bash -c ": </dev/tcp/$2/80" || return
  on 2 ip netns exec "$1" timeout 60 bash -c "cmp /tmp/payload - </dev/tcp/$2/80"
}

is_dropped() { download "$@" || [ $? != 124 ] || return 0; echo "not dropped: $*"; return 1; }

uses_path() { [[ $(on 2 meshnet connections --json) =~ \"path\":\ *\"$1\" ]]; }

check_traffic() {
  eventually uses_path "$1"
  eventually download api web.mesh.internal
  is_dropped guest web.mesh.internal
  is_dropped guest tasks.web.mesh.internal
}

step "$setup"
if command -v cc gcc clang; then exit 1; fi
bash -ec "$setup"

mkdir -p /etc/meshnet /var/lib/meshnet
for host in 1 2; do
  exec {output}< <(unshare --net --mount --uts bash -ec '
    for directory in /run /etc/meshnet /var/lib/meshnet /var/log; do mount -t tmpfs -o mode=755 tmpfs $directory; done
    mount -t sysfs sysfs /sys
    hostname "host-$0"
    echo $$
    exec sleep infinity' "$host")
  read -r "pids[$host]" <&"$output"
done
on 1 ip link add eth0 type veth peer name eth0 netns "${pids[2]}"
for host in 1 2; do
  printf '%s\n' 'link set lo up' 'link set eth0 up' "address add 192.0.2.$host/24 dev eth0" | on "$host" ip -batch -
done

step "$install"
on 1 bash -ec "$install" | tee /tmp/installed
if grep -i warning /tmp/installed; then exit 1; fi
step 'the join command and a ping'
on 2 bash -ec "$(on 1 meshnet join-command)"
on 2 ping -c 3 "$(sed -n 's/^This host has the address \([0-9.]*\)\.$/\1/p' /tmp/installed)"
[ "$scope" != ping-only ] || exit 0

step 'containers and a service'
head -c 1000000 /dev/urandom >/tmp/payload
on 1 bash -ec 'ip netns add web; meshnet attach web'
on 2 bash -ec 'for name in api guest; do ip netns add $name; meshnet attach $name; done'
on 1 ip netns exec web /usr/lib/meshnet/bin/python -c '
import contextlib, socket
server, payload = socket.create_server(("", 80)), open("/tmp/payload", "rb").read()
while True:
    with contextlib.suppress(OSError), server.accept()[0] as client:
        client.sendall(payload)' &
on 2 meshnet service create web --port 80
eventually download guest web.mesh.internal

step 'a policy'
printf '%s\n' '[web]' 'select = "name=web"' 'accept = [{ from = "name=api", ports = [80] }]' >/tmp/policy.toml
on 2 meshnet policy apply /tmp/policy.toml

step 'the kernel fast path'
check_traffic fastpath
on 2 meshnet policy refused | grep '^guest .*80/tcp.* refused '

step 'the user-space path, through the TAP devices'
on 2 meshnet install --quiet --fastpath off
check_traffic direct
# The emulated CPU has AES instructions.
on 2 meshnet connections | grep AEGIS-128L

for host in 1 2; do
  on "$host" meshnet status | tee /tmp/status
  grep -q '^Healthy: .* reachable$' /tmp/status
done
step passed
