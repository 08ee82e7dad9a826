#!/usr/bin/env bash
# Runs a command on a workflow's clone, as root in a privileged Debian container: .github/in-debian.sh COMMAND...
# The suites unpack Debian's packages and kernels from the host's apt mirror, and GitHub's runners have Ubuntu's.

# shellcheck source=tools/lib.sh
. "$(dirname "$0")/../tools/lib.sh"

[ "${GITHUB_ACTIONS:-}" = true ] || die 'this script changes the settings of its host: run it only in a workflow'

# The tests load no module, and a container has none. The kernel loads the others on demand.
sudo modprobe -a br_netfilter tun
# Ubuntu's AppArmor otherwise denies an ordinary user all capabilities in a user namespace, which `meshnet run` needs.
sudo sysctl --ignore kernel.apparmor_restrict_unprivileged_userns=0

# The container runtimes and the clusters create cgroups, and mount overlay file systems below /tmp.
options=(--privileged --cgroupns host --volume /sys/fs/cgroup:/sys/fs/cgroup --volume /tmp)
if micromamba=$(command -v micromamba); then options+=(--volume "$micromamba:/usr/local/bin/micromamba:ro"); fi

# git refuses a clone of another user, and the runner must be able to delete the files afterwards.
owner=$(id -u):$(id -g)
trap 'sudo chown -R "$owner" "$repo"' EXIT
sudo chown -R root: "$repo"
docker run --rm --init "${options[@]}" --env CI=true --volume "$repo:/meshnet" --workdir /meshnet \
  "python:$(<.python-version)-bookworm" "$@"
