#!/usr/bin/env bash
# Runs a command as root with ROOT as its file system: tools/in-root.sh ROOT FOLDERS COMMAND...
# FOLDERS is a file that lists host directories to bind-mount read-only in ROOT, one per line.
# Call it in its own mount and PID namespaces, so that its mounts disappear when it exits.
# SITUATION=user, rootless or container takes away privileges, as tools/check-fresh.sh describes.

# shellcheck source=tools/lib.sh
. "$(dirname "$0")/lib.sh"
# shellcheck source=tools/lend.sh
. "$repo/tools/lend.sh"

root=$1 folders=$2
shift 2

# pivot_root needs a mount point, and so does `ip netns exec`, which makes / a slave mount.
mount --bind "$root" "$root"
mount -t proc proc "$root/proc"
mount -t sysfs -o ro sysfs "$root/sys"
# The container runtimes need cgroups.
mount --rbind /sys/fs/cgroup "$root/sys/fs/cgroup"
mount -t tmpfs -o mode=755 tmpfs "$root/run"

mount -t tmpfs -o mode=755 tmpfs "$root/dev"
mkdir -p "$root/dev/net" "$root/dev/pts" "$root/dev/shm"
for device in null zero full random urandom tty; do
  [ -e "/dev/$device" ] || continue
  touch "$root/dev/$device"
  mount --bind "/dev/$device" "$root/dev/$device"
done
# This private node has the mode that udev gives it on Debian, which the host may not.
mknod -m 666 "$root/dev/net/tun" c 10 200
mount -t devpts -o newinstance,ptmxmode=0666,mode=620 devpts "$root/dev/pts"
mount -t tmpfs -o mode=1777 tmpfs "$root/dev/shm"
ln -s pts/ptmx "$root/dev/ptmx"
ln -s /proc/self/fd "$root/dev/fd"
ln -s /proc/self/fd/0 "$root/dev/stdin"
ln -s /proc/self/fd/1 "$root/dev/stdout"
ln -s /proc/self/fd/2 "$root/dev/stderr"

while read -r folder; do
  mkdir -p "$root$folder"
  mount --bind -o ro "$folder" "$root$folder"
done <"$folders"

environment=(HOME=/root USER=root LANG=C.UTF-8 "TERM=${TERM:-dumb}" PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin)
for name in $lent_variables; do
  [ -z "${!name:-}" ] || environment+=("$name=${!name}")
done

confinement=()
case ${SITUATION:-} in
  user | rootless)
    environment+=(HOME=/home/user USER=user PATH=/usr/local/bin:/usr/bin:/bin)
    confinement=(setpriv --reuid user --regid user --init-groups)
    ;;
  container)
    rm -r "$root/dev/net"
    mount --bind -o ro "$root/proc/sys" "$root/proc/sys"
    # Docker's default capabilities. Its seccomp profile forbids user namespaces, and so does a chroot (unshare(2)).
    capabilities=-all,+audit_write,+chown,+dac_override,+fowner,+fsetid,+kill,+mknod,+net_bind_service,+net_raw
    capabilities+=,+setfcap,+setgid,+setpcap,+setuid,+sys_chroot
    exec chroot "$root" env -i "${environment[@]}" setpriv --inh-caps -all --bounding-set "$capabilities" "$@"
    ;;
esac

# Use pivot_root, because the kernel does not allow user namespaces to be created in a chroot.
cd "$root"
pivot_root . mnt
umount -l /mnt
cd /
exec env -i "${environment[@]}" "${confinement[@]}" "$@"
