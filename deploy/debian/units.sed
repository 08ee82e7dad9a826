# Adapts the systemd units to the package.
/^# The meshnet node, as installed by/,/^# this file/c\
# The meshnet node, which `meshnet install` enables. An upgrade of the package overwrites this file, so make changes\
# with `systemctl edit meshnet`.
# The first boot of a system image enables all units.
/^Description=meshnet node$/a\
Documentation=man:meshnet(1)\
ConditionPathExists=/etc/meshnet/meshnet.toml
s,/opt/meshnet,/usr/lib/meshnet,g
