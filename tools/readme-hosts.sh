#!/usr/bin/env bash
# Runs the README's install commands, the join command that they print, and the quick start of
# docs/guides/containers.md on two hosts: tools/readme-hosts.sh ROOT DIRECTORIES
# Each host gets a copy of the bare root file system ROOT, which has a clone of this repository in /root/meshnet. A veth
# pair connects the hosts. DIRECTORIES is passed to in-root.sh. Call this script in its own mount and PID namespaces, so
# that every process it starts exits with it.

# shellcheck source=tools/lib.sh
. "$(dirname "$0")/lib.sh"

root=$1 directories=$2 copies=$1.hosts
mkdir "$copies"

# run_on_host NUMBER COMMANDS: runs the commands in that host's clone.
run_on_host() {
  local network=()
  # Packages are downloaded over this machine's network. The nodes later run in their own network namespaces.
  [ -z "${netns_pids[$1]:-}" ] || network=(nsenter -t "${netns_pids[$1]}" -n)
  "${network[@]}" unshare --mount --pid --fork --kill-child \
    tools/in-root.sh "$copies/$1" "$directories" env -C /root/meshnet bash -ec "$2" </dev/null
}

# print_block PAGE NUMBER: prints the page's shell block with that number, counting from 1.
print_block() { awk -v wanted="$2" '/^```/ { inside = $0 == "```sh" && ++seen == wanted; next } inside' "$1"; }

commands=$(print_block README.md 2)
setup=$(head -n -1 <<<"$commands") install=$(tail -n 1 <<<"$commands")
netns_pids=()

cp -a "$root" "$copies/1"
say "on each host: $setup"
run_on_host 1 "$setup" >"$copies/log" 2>&1 ||
  { tail -n 25 "$copies/log" >&2; die "the README's setup commands failed"; }
cp -a "$copies/1" "$copies/2"

for number in 1 2; do
  # shellcheck disable=SC2016  # The inner shell prints its own PID once it is in the new namespace.
  exec {pid_fd}< <(unshare --net sh -c 'echo $$; exec sleep infinity')
  read -r "netns_pids[$number]" <&"$pid_fd"
done
nsenter -t "${netns_pids[1]}" -n ip link add eth0 type veth peer name eth0 netns "${netns_pids[2]}"
for number in 1 2; do
  printf '%s\n' 'link set lo up' 'link set eth0 up' "address add 192.0.2.$number/24 dev eth0" |
    nsenter -t "${netns_pids[$number]}" -n ip -batch -
done

say "on the first host: $install"
attach_web=$(print_block docs/guides/containers.md 2) attach_db=$(print_block docs/guides/containers.md 3)
# The shell must keep running, because the node exits with the shell's PID namespace.
run_on_host 1 "$install"$'\nmeshnet join-command\n'"$attach_web"$'\necho first host ready; sleep infinity' >"$copies/output" 2>&1 &
until grep -qs '^first host ready' "$copies/output"; do
  kill -0 $! 2>/dev/null || { cat "$copies/output" >&2; die 'the commands for the first host failed'; }
  sleep 0.2
done
if grep -i 'warning' "$copies/output" >&2; then die 'the first host printed a warning'; fi
ping=$(sed -n 's/^This host has the address \([0-9.]*\)\.$/ping -c 3 \1/p' "$copies/output")
join=$(grep '^echo ' "$copies/output")$'\n'$ping$'\n'$attach_db
say "on the second host: ${join//$'\n'/;}"
run_on_host 2 "$join"
