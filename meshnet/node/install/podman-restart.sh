#!/bin/sh
# Start the containers that podman-restart.service failed to start, as happens when the node is late.
# podman applies restart policies at boot only through that unit, which does not retry.

set -e
unit=podman-restart.service
systemctl is-failed --quiet $unit || exit 0
began_at=$(date +%s -d "$(TZ=UTC systemctl show --value --property InactiveExitTimestamp $unit)")

# Since podman 5.8, the unit also starts the containers with the policy unless-stopped.
filter=restart-policy=always
case $(systemctl show --value --property ExecStart $unit) in
*should-start-on-boot=true*) filter=should-start-on-boot=true ;;
esac

list_down() {
  podman ps --all --filter $filter --format '{{.ID}} {{.StartedAt}} {{.State}}' |
    while read -r id started_at state; do
      case $state in [Uu]p* | [Rr]unning) ;; *) echo "$id $started_at $state" ;; esac
    done
}

list_down | while read -r id started_at state; do
  case $state in [Pp]aused) continue ;; esac
  # A container that has run since the unit began may have been stopped by the operator.
  if [ "$started_at" -gt 0 ] && [ "$started_at" -lt "$began_at" ]; then
    # With INVOCATION_ID, podman leaves the container's monitor in this short-lived unit's cgroup.
    env -u INVOCATION_ID podman start "$id" </dev/null || true
  fi
done

# Only an active unit stops the containers at shutdown, but starting it starts all that are down.
[ -n "$(list_down)" ] || systemctl start --no-block $unit
