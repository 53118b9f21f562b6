#!/usr/bin/env bash
# Checks of block devices that must hold with both drivers: the suite `attach` runs them on the host, and `lab` in a guest with kernel NBD.
#
#   device.sh CHECK...     as root, in an empty folder, in a network and mount namespace of its own
#
# TARGET and INITIATOR are the programs, AGENT the OCF agent and TESTER ocf-tester. DRIVER, if set, is the driver that must be used.
set -eEuo pipefail
PATH=$PATH:/usr/sbin:/sbin
url=iscsi://127.0.0.1:3270/iqn.2026-11.org.example:device/0
# Seconds after which a frozen process is given up.
silence=${SILENCE:-4}

finish() {
	local code=$? file pid
	trap - ERR
	set +e
	for file in run*/*.pid; do [[ ! -e $file ]] || kill -s KILL "$(<"$file")"; done
	for pid in $(jobs -p); do kill -s KILL "$pid"; done
	wait
	if ((code)); then
		tail -n 40 ./*.log run*/*.log state/events.jsonl
		umount --lazy mnt
		for file in dev/*; do "$INITIATOR" device stop "$file"; done
	fi
	exit "$code"
} 2>/dev/null
trap finish EXIT
trap 'echo "failed at line $LINENO: $BASH_COMMAND" >&2' ERR

eventually() {
	local end=$((SECONDS + ${PATIENCE:-50}))
	until "$@" >/dev/null 2>&1; do
		((SECONDS < end)) || { echo "never came true: $*" >&2; return 1; }
		sleep 0.05
	done
}

# exits CODE COMMAND...
exits() {
	local wanted=$1 code=0
	shift
	"$@" || code=$?
	((code == wanted)) || { echo "exit code $code in place of $wanted: $*" >&2; return 1; }
}

fault() { "$TARGET" ctl --image disk.raw fault "$@" >/dev/null; }
pattern() { { yes "$1" || true; } | head -c "$2"; }

# hold NODE FLAG...: claims the LUN as dev/NODE. Sets $holder to the process and $queue to the device's folder in sysfs.
hold() {
	local node=$1
	shift
	: >"node$node.log"
	"$INITIATOR" claim "$url" --state "node$node" --node "$node" --device "dev/$node" --socket "node$node.sock" "$@" >>"node$node.log" 2>&1 &
	holder=$!
	eventually grep -q "^claimed.*dev/$node" "node$node.log"
	note_device "dev/$node"
}

note_device() {
	queue=/sys/block/$(basename "$(readlink "$1")")
	[[ $queue == /sys/block/${DRIVER:-}* ]]
	owner=$(cat "$queue/backend" 2>/dev/null || cat "$queue/loop/backing_file")
}

# The kernel's device is free, or already somebody else's, and no file is left.
is_gone() {
	[[ -z $(ls -A dev) ]] && ! grep -qsF "$owner" "$queue/backend" "$queue/loop/backing_file"
}

is_alone() { [[ $(grep -lsF "$owner" /sys/block/*/{backend,loop/backing_file} | wc -l) == 1 ]]; }

leave() {
	kill "$holder"
	wait "$holder"
	eventually is_gone
}

make_ext4() {
	mkdir mnt
	mkfs.ext4 -q -F disk.ext4 32M >/dev/null
	"$INITIATOR" write "$url" --input disk.ext4 --state writer >/dev/null
}

flushes() {
	hold 1
	[[ $(<"$queue/queue/write_cache") == "write back" && $(blockdev --getsize64 dev/1) == $((32 << 20)) ]]
	pattern first 1M >one
	# Only a flush that reaches the target can meet its fault. The write may then be lost, so the claim ends.
	fault error 3/0c/00 --operation flush
	dd if=one of=dev/1 bs=1M oflag=direct status=none
	cmp -n 1M one disk.raw
	exits 1 sync dev/1
	exits 10 wait "$holder"
	fault remove
	eventually is_gone
	hold 1

	# The loop driver zeroes by punching holes, which must not become UNMAP: targets may ignore that.
	fault error 3/0c/00 --operation 0x42
	fallocate --punch-hole --offset 512 --length 512K dev/1 || [[ $queue == */nbd* ]]
	[[ $queue == */nbd* ]] || cmp -i 512:0 -n 512K disk.raw /dev/zero
	fault remove
	local before
	before=$(stat -c %b disk.raw)
	blkdiscard --force --length 1M dev/1 2>/dev/null
	(($(stat -c %b disk.raw) < before))

	# What is only in the page cache is written at the end, and a failure of that is reported.
	exec 3<dev/1
	dd if=one of=dev/1 bs=1M seek=2 status=none
	kill "$holder"
	wait "$holder"
	exec 3<&-
	cmp -i 0:2M -n 1M one disk.raw
	hold 1
	fault error 3/0c/00 --operation flush --times 1
	kill "$holder"
	exits 1 wait "$holder"
	grep -q 'the final flush failed' node1.log
	eventually is_gone
}

write_back() {
	hold 1
	mkfs.ext4 -q -E lazy_itable_init=0 dev/1
	mkdir -p mnt
	mount dev/1 mnt
	touch mnt/file
	sync -f mnt
	fault error 3/0c/00 --operation write --times 1
	pattern data 4K >mnt/file
	kill "$holder"
	exits 1 wait "$holder"
	grep -q 'the final flush failed' node1.log
	umount mnt
	eventually is_gone

	# The kernel reports a failed write-back only once, so the final flush succeeds.
	hold 1
	mount dev/1 mnt
	pattern data 4K >mnt/second
	sync -f mnt
	fault error 3/0c/00 --operation write --times 1
	pattern more 4K | dd of=mnt/second conv=notrunc status=none
	exits 1 sync mnt/second
	umount mnt
	kill "$holder"
	exits 5 wait "$holder"
	grep -q 'data is missing' node1.log
	eventually is_gone
}

failback() {
	hold 1
	local first=$holder
	# The open descriptor keeps the first device, and its page cache, alive throughout.
	exec 3<>dev/1
	pattern old 4K | dd of=dev/1 conv=fsync status=none
	[[ $(head -n 1 dev/1) == old ]]
	# shellcheck disable=SC2016
	"$INITIATOR" claim "$url" --state node2 --node 2 --device dev/2 --force -- sh -c 'echo new >"$LUNKEEP_DEVICE"' 3<&-
	exits 1 dd if=/dev/zero of=/proc/self/fd/3 bs=4K count=1 oflag=direct conv=nocreat status=none
	exits 10 wait "$first"
	[[ ! -L dev/1 ]]
	hold 1 3<&-
	[[ $(head -n 1 dev/1) == new ]]
	exec 3<&-
	leave
}

# dies SIGNAL: a file system with unwritten data can be unmounted after its claim got this signal.
dies() {
	hold 1 "${@:2}"
	mount dev/1 mnt
	cmp mnt/kept kept
	pattern "$1" 64K | tee kept >mnt/kept
	sync mnt/kept
	kill -s STOP "$holder"
	# More than the sockets hold.
	pattern lost 8M >mnt/lost &
	local writer=$!
	kill -s "$1" "$holder"
	wait "$writer" || true
	timeout 50 umount mnt
	eventually is_gone
}

signals() {
	make_ext4
	: >kept
	"$INITIATOR" claim "$url" --state node1 --node 1 --device dev/1 -- sh -ec 'mount dev/1 mnt; : >mnt/kept; umount mnt'
	dies KILL

	# A file system that the command leaves mounted is written back before the device is removed.
	"$INITIATOR" claim "$url" --state node1 --node 1 --device dev/1 -- sh -ec 'mount dev/1 mnt; echo cached >mnt/left'
	umount mnt
	"$INITIATOR" claim "$url" --state node1 --node 1 --device dev/1 -- sh -ec 'mount dev/1 mnt; grep -q cached mnt/left; umount mnt'

	# A request in flight fails when the device's own process is killed.
	hold 1
	fault delay 600000 --operation read
	dd if=dev/1 of=/dev/null bs=4K count=1 iflag=direct status=none &
	local reader=$!
	eventually grep -q '[1-9]' "$queue/inflight"
	kill -s KILL "$(pgrep -P "$holder" -x lunkeep-device)"
	exits 1 wait "$reader"
	fault remove
	exits 1 wait "$holder"
	eventually is_gone

	dies STOP --patience "$silence"
	kill -s CONT "$holder"
	if wait "$holder"; then return 1; fi
	grep -q 'has not responded' node1.log
	"$INITIATOR" claim "$url" --state node1 --node 1 --device dev/1 -- sh -ec 'mount dev/1 mnt; cmp mnt/kept kept; umount mnt'
}

paths() {
	echo precious >file
	exits 1 "$INITIATOR" claim "$url" --state node1 --device file -- touch ran 2>refused.log
	grep -q 'not a link to an NBD or loop device' refused.log
	[[ $(<file) == precious ]]

	# A second claim must neither use nor remove the device of the first.
	hold 1
	exits 1 "$INITIATOR" claim "${url%0}1" --state node2 --device dev/1 -- touch ran 2>refused.log
	grep -q 'another process provides this device' refused.log
	[[ ! -e ran ]]
	dd if=dev/1 of=/dev/null bs=4K count=1 iflag=direct status=none
	leave

	# shellcheck disable=SC2016
	[[ $("$INITIATOR" claim "${url%0}1" --state node2 --device dev/2 -- sh -c 'blockdev --getss "$LUNKEEP_DEVICE"') == 4096 ]]

	# With all its processes killed, the link leads to a failed device until the next claim replaces it.
	hold 1
	local helper
	helper=$(pgrep -P "$holder" -x lunkeep-device)
	kill -s STOP "$holder"
	kill -s KILL -- "-$helper" "$holder"
	wait "$holder" || true
	exits 1 dd if=dev/1 of=/dev/null bs=4K count=1 iflag=direct status=none
	grep -qsF "$owner" "$queue/backend" "$queue/loop/backing_file"
	hold 1
	eventually is_alone
	leave
}

# agent NODE ACTION
agent() {
	HA_RSCTMP=$PWD/run$1 OCF_RESOURCE_INSTANCE=disk OCF_RESKEY_url=$url OCF_RESKEY_device=$PWD/dev/$1 OCF_RESKEY_binary=$INITIATOR \
		OCF_RESKEY_state=$PWD/node$1 OCF_RESKEY_CRM_meta_on_node_uuid=$1 "$AGENT" "$2"
}

tester() {
	HA_RSCTMP=$PWD/run "$TESTER" -n disk -o "url=$url" -o "device=$PWD/dev/1" -o "binary=$INITIATOR" -o "state=$PWD/node1" "$AGENT"
	[[ -z $(ls -A dev) && -z $(ls -A run) ]]
	url=nonsense exits 6 agent 1 start
	INITIATOR=/missing exits 5 agent 1 start
	INITIATOR=/missing exits 7 agent 1 monitor
	OCF_RESKEY_patience=nonsense exits 2 agent 1 start
	agent 1 stop
}

takeover() {
	agent 1 start
	pattern one 4K | dd of=dev/1 conv=fsync status=none
	# A live owner keeps the LUN, and no standby is left waiting for it.
	OCF_RESKEY_standby_timeout=50 OCF_RESKEY_CRM_meta_timeout=4000 exits 1 agent 2 start
	exits 7 agent 2 monitor
	agent 1 monitor

	local first
	first=$(<run1/lunkeep-disk.pid)
	kill -s STOP "$first"
	agent 2 start
	[[ $(head -n 1 dev/2) == one ]]
	pattern two 4K | dd of=dev/2 conv=fsync status=none
	pattern stale 4K >late
	dd if=late of=dev/1 bs=4K oflag=direct conv=nocreat status=none &
	local late=$!
	kill -s CONT "$first"
	exits 1 wait "$late"
	eventually exits 1 agent 1 monitor
	agent 1 stop
	exits 7 agent 1 monitor
	note_device dev/2
	agent 2 stop
	eventually is_gone
	[[ $(head -n 1 disk.raw) == two ]]
}

unflushed() {
	agent 1 start
	pattern one 4K | dd of=dev/1 oflag=direct status=none
	fault error 3/0c/00 --operation flush
	exits 1 agent 1 stop 2>stop.log
	grep -q 'the last writes may be lost' stop.log
	fault remove
	# Nothing is left, so a second attempt succeeds.
	exits 7 agent 1 monitor
	agent 1 stop
}

starts() { [[ $(wc -l <starts) == "$1" ]]; }
is_clean() { ! grep -q " $PWD/mnt " /proc/mounts && is_gone; }

group() {
	make_ext4
	(umask 077; head -c 32 /dev/urandom | base64 >cluster.secret)
	cat >cluster.toml <<-TOML
		cluster = "test"
		secret_file = "cluster.secret"
		self_fence = "${silence}s"
		[[node]]
		name = "a"
		addresses = ["127.0.0.1:7419"]
		[[group]]
		name = "data"
		lun = [{ name = "disk", url = "$url", device = "dev/1" }]
		[[group.resource]]
		name = "files"
		stop_timeout = "10m"
		start = "cd '$PWD' && mount dev/1 mnt && echo start >>mnt/starts && sync mnt/starts && cp mnt/starts starts"
		stop = "cd '$PWD' && { ! grep -q ' $PWD/mnt ' /proc/mounts || umount mnt; }"
	TOML
	local daemon
	boot() {
		"$INITIATOR" node cluster.toml --name a --state "$PWD/state" >>node.log 2>&1 &
		daemon=$!
	}
	boot
	eventually starts 1
	note_device dev/1
	kill -s STOP "$daemon"
	# It leaves requests in flight.
	dd if=/dev/zero of=mnt/lost bs=1M count=8 conv=fsync status=none &
	exits 1 wait $!
	eventually is_clean
	kill -s CONT "$daemon"
	eventually starts 2

	note_device dev/1
	kill -s KILL "$daemon"
	eventually is_clean
	boot
	eventually starts 3

	note_device dev/1
	echo unsynced >mnt/last
	kill "$daemon"
	wait "$daemon"
	eventually is_clean
	[[ $(debugfs -R 'cat last' disk.raw 2>/dev/null) == unsynced ]]

	boot
	eventually starts 4
	sync -f mnt
	fault error 3/0c/00 --operation write --times 1
	echo lost | dd of=mnt/last conv=notrunc status=none
	exits 1 sync mnt/last
	kill "$daemon"
	wait "$daemon"
	grep -rq --include=events.jsonl 'released.*data is missing' state
}

"$TARGET" serve --allow-faults --listen 127.0.0.1:3270 --iqn iqn.2026-11.org.example:device \
	--disk disk.raw,size=32M --disk 4k.raw,size=4M,block=4096 >target.log 2>&1 &
eventually grep -q Ctrl-C target.log
for check; do
	echo "$check"
	"$check"
done
