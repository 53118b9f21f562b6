#!/bin/bash
# Init of a node. It reaps orphans while the agent serves the host.
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin HOME=/root LANG=C.UTF-8
mkdir -p /dev/pts /dev/shm /run/lab /run/lock
busybox mount -t devpts devpts /dev/pts
busybox mount -t tmpfs tmpfs /dev/shm
ln -s /proc/self/fd /dev/fd
ln -s fd/0 /dev/stdin
ln -s fd/1 /dev/stdout
ln -s fd/2 /dev/stderr
: >/run/lab/env
cd /root || exit
# The port appears a moment after its driver.
for _ in {1..600}; do
	if compgen -G '/dev/vport*p1' >/dev/null; then break; fi
	sleep 0.1
done
port=(/dev/vport*p1)
exec 3<>"${port[0]}" <&3
# Through a pipe, because scripts open /dev/stdout, and the port can be opened only once.
BASH_ENV=/usr/lib/lab/functions.sh sh /usr/lib/lab/agent.sh bash -e > >(exec cat >&3)
busybox poweroff -f
