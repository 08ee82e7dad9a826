#!/bin/sh
# PID 1 of a test host: host_init.sh DIRECTORY LAYERS CGROUP_HIERARCHY...
# It runs in new namespaces. When it exits, the kernel kills the host's other processes and removes its mounts and devices.
# LAYERS are the lower directories of its root. With none, the host shares the
# machine's file system, except for the directories that daemons write to.
set -eu
directory=$1 layers=$2
shift 2
cd "$directory"
# /proc is still the machine's, so this is the PID by which the machine knows this process.
read -r pid _ </proc/self/stat
echo "${directory##*/}" >/proc/sys/kernel/hostname

# overlay LOWER TARGET
overlay() {
  mkdir -p "upper$2" "work$2" "$2"
  mount -t overlay -o "lowerdir=$1,upperdir=$directory/upper$2,workdir=$directory/work$2" overlay "$2"
}

mkdir -p var/lib var/log var/tmp
if [ -n "$layers" ]; then
  overlay "$layers" root
  # containerd's snapshots are overlays, whose upper directories cannot be on another overlay.
  ln -sfn ../run var/run
  mount --bind var root/var
  cd root
  mount -t tmpfs -o mode=755 tmpfs dev
  cp -a --parents /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty /dev/net/tun .
  ln -s null dev/kmsg
else
  overlay /etc /etc
  overlay /opt /opt
  cd /
fi
mount -t proc proc proc
mount -t sysfs sysfs sys
mount -t tmpfs -o mode=755 tmpfs run
mount -t tmpfs -o mode=755 tmpfs sys/fs/cgroup
for hierarchy; do
  mkdir "sys/fs/cgroup/$hierarchy"
  mount -t cgroup -o "$hierarchy" cgroup "sys/fs/cgroup/$hierarchy"
  for controller in $(echo "$hierarchy" | tr , ' '); do
    [ -e "sys/fs/cgroup/$controller" ] || ln -s "$hierarchy" "sys/fs/cgroup/$controller"
  done
done

# A kubelet sets these for the whole machine, unless they already have these values.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
  kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
  file=$(mktemp -p run)
  echo "${setting#*=}" >"$file"
  mount --bind "$file" "proc/sys/${setting%=*}"
done

# The shell reaps orphans while it waits. Its standard output tells the caller that the host is up.
idle="echo $pid; exec >&- 2>&-; while :; do sleep 86400 & wait; done"
[ -n "$layers" ] || exec /bin/sh -c "$idle"
pivot_root . mnt
exec /bin/sh -ec "umount -l /mnt; mount --make-rshared /; $idle"
