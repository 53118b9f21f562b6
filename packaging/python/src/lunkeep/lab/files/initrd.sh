#!/bin/busybox sh
# shellcheck shell=dash
# First program of a guest. Mounts the first disk under a writable layer in memory, or directly if the kernel's
# command line says rw, and runs its /sbin/init.
set -e
echo "lunkeep-lab: booting"
/bin/busybox --install -s /bin
export PATH=/bin
mkdir -p /dev /proc /sys /run /root /lower /upper
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t devtmpfs devtmpfs /dev
# Some are for instructions that the processor may lack.
for module in /modules/*; do insmod "$module" 2>/dev/null || true; done
if grep -qw rw /proc/cmdline; then
	mount -t ext4 /dev/vda /root
else
	mount -t ext4 -o ro /dev/vda /lower
	mount -t tmpfs tmpfs /upper
	mkdir /upper/files /upper/work
	mount -t overlay -o lowerdir=/lower,upperdir=/upper/files,workdir=/upper/work overlay /root
fi
mount -t tmpfs -o mode=755 tmpfs /run
for directory in /dev /proc /sys /run; do mount -o move $directory /root$directory; done
exec switch_root /root /sbin/init
