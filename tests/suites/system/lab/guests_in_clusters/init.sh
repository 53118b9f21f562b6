#!/bin/busybox sh
# shellcheck shell=dash
# The first process of the guest. It starts the writer, obeys the power button, and runs each line from the console.
/bin/busybox --install -s /bin
mkdir -p /dev /proc /sys
mount -t devtmpfs dev /dev
mount -t proc proc /proc
mount -t sysfs sys /sys
exec </dev/ttyS0 >/dev/ttyS0 2>&1
stty -echo -onlcr
for module in /modules/*-virtio_blk.ko /pvpanic.ko /pvpanic-mmio.ko /evdev.ko /button.ko; do insmod "$module"; done

# Linux fails the requests that arrive while it powers off, so the writer ends first.
shut_down() {
	kill "$writer"
	poweroff -f
}

await_power_button() {
	name=$(grep -l "Power Button" /sys/class/input/event*/device/name | head -n 1)
	event=${name%/device/name}
	dd if="/dev/input/${event##*/}" of=/dev/null bs=24 count=1 2>/dev/null
	echo "power button"
	shut_down
}

/writer &
writer=$!
await_power_button &
while read -r line; do eval "$line"; done
