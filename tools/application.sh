#!/usr/bin/env bash
# Unpacks the servers of tests/netns/scenarios/test_application.py into .venv/application: tools/application.sh
#
# Prometheus and Alertmanager come from Debian, and the others from conda-forge through micromamba. Nothing is installed.

# shellcheck source=tools/lib.sh
. "$(dirname "$0")/lib.sh"

[ $# = 0 ] || die 'usage: tools/application.sh'
# conda's programs contain their prefix, so the tests mount the tree at this path.
tree=$(realpath -m .venv/application)
[ ! -e "$tree/.complete" ] || exit 0
command -v micromamba >/dev/null || die 'needs micromamba: please install it'

# PostgreSQL runs as another user.
umask 022
rm -rf "$tree"
work=$tree/work log=$tree/log
mkdir -p "$work"

say 'fetching Traefik, etcd, Redis, PostgreSQL, Prometheus and Alertmanager into .venv/application'
quietly "$log" env MAMBA_REGISTER_ENVS=false micromamba create -y -r "$work" -p "$tree/conda" \
  --override-channels -c conda-forge traefik etcd redis-server postgresql
(cd "$work" && quietly "$log" apt-get -qq -o APT::Sandbox::User=root download prometheus prometheus-alertmanager)
for package in "$work"/*.deb; do dpkg-deb -x "$package" "$tree/debian"; done
ln -s prometheus-alertmanager "$tree/debian/usr/bin/alertmanager"
rm -rf "$work"
touch "$tree/.complete"
