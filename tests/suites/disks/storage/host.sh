# shellcheck shell=bash
# Functions for the machine that keeps and serves the images: a mount and process namespace of the test, or a lab guest.
# $WORK is an empty folder and $TARGET is lunkeep-target. Images are in $WORK/mount; $WORK/backing shows what they occupy.
set -e -o pipefail
PATH=$PATH:/usr/sbin:/sbin
cd "$WORK"

# retry COMMAND...: until it succeeds, for a minute at most.
retry() {
	local end=$((SECONDS + 60))
	until "$@" 2>/dev/null; do
		((SECONDS < end)) || { "$@"; return; }
		sleep 0.05
	done
}

# attach FILE SIZE: prints a loop device over a new sparse file. It detaches itself when the namespace ends.
attach() {
	local device
	truncate -s "$2" "$1"
	device=$(losetup --find --show "$1")
	exec 9<"$device"
	sleep infinity >/dev/null 2>&1 &
	losetup --detach "$device"
	echo "$device"
}

# prepare STORAGE [MOUNT OPTIONS]
prepare() {
	mkdir -p mount backing
	mount -t tmpfs tmpfs backing
	case $1 in
	tmpfs) mount --bind backing mount ;;
	ext4 | xfs | btrfs)
		truncate -s 512M backing/fs
		"mkfs.$1" -q backing/fs
		mount -o loop backing/fs mount
		# The loop device holds the tmpfs. Deleting $WORK would leave the next mount attached to that, and neither is freed.
		umount --lazy backing
		mount --bind mount backing
		;;
	loop) ln -s "$(attach backing/disk 64M)" mount/disk ;;
	thin)
		modprobe -a loop dm-thin-pool
		# 128 MiB in chunks of 64 KiB.
		dmsetup create pool --table "0 262144 thin-pool $(attach backing/metadata 8M) $(attach backing/data 128M) 128 0"
		dmsetup message pool 0 "create_thin 0"
		dmsetup create thin --table "0 131072 thin /dev/mapper/pool 0"
		ln -s /dev/mapper/thin mount/disk
		;;
	nfs)
		modprobe -a nfsd nfsv3 nfsv4
		mkdir -p /run/rpcbind
		mount -t nfsd nfsd /proc/fs/nfsd
		# The grace period in which no lock is granted: as short as it can be.
		echo 10 | tee /proc/fs/nfsd/nfsv4{lease,grace}time /proc/sys/fs/nfs/nlm_grace_period >/dev/null
		{ rpcbind && rpc.statd --no-notify && rpc.mountd; } >daemons.log 2>&1
		exportfs -o rw,no_root_squash,no_subtree_check,fsid=0 "127.0.0.1:$WORK/backing"
		rpc.nfsd 2
		if [[ $2 == vers=3 ]]; then path=$WORK/backing; else path=/; fi
		mount -t nfs -o "$2" "127.0.0.1:$path" mount
		retry flock --nonblock mount/grace true
		;;
	smb)
		modprobe -a loop cifs nls_utf8 cmac hmac md5 sha256_generic sha512_generic aes_generic ccm gcm ecb ctr
		# Samba needs extended attributes to make a file sparse.
		truncate -s 512M backing/fs
		mkfs.ext4 -q backing/fs
		mount -o loop backing/fs backing
		mkdir -p /run/samba /var/log/samba /var/lib/samba/private /var/cache/samba
		printf '%s\n' '[global]' 'interfaces = 127.0.0.1' 'bind interfaces only = yes' 'load printers = no' \
			'[images]' "path = $WORK/backing" 'guest ok = yes' 'read only = no' 'force user = root' >smb.conf
		smbd -s "$WORK/smb.conf" -F --no-process-group </dev/zero >daemons.log 2>&1 &
		retry mount -i -t cifs //127.0.0.1/images mount -o "ip=127.0.0.1,user=,sec=none,$2"
		;;
	esac
}

# mount_as_another_host: mounts the SMB share on "other", over a connection of its own.
mount_as_another_host() {
	mkdir other
	mount -i -t cifs //127.0.0.1/images other -o ip=127.0.0.1,user=,sec=none,vers=3,nosharesock
}

# used NAME: the bytes that an image occupies in the storage below it.
used() {
	if [[ $(readlink "mount/$1") == /dev/mapper/thin ]]; then
		dmsetup status pool | awk '{ split($6, chunks, "/"); print chunks[1] * 65536 }'
	else
		sync -f "mount/$1"
		echo $(($(stat -c %b "backing/$1") * 512))
	fi
}

# resize BYTES: changes the size of the block device, as its administrator would.
resize() {
	if [[ $(readlink mount/disk) == /dev/mapper/thin ]]; then
		dmsetup reload thin --table "0 $(($1 / 512)) thin /dev/mapper/pool 0"
		dmsetup resume thin
	else
		truncate -s "$1" backing/disk
		losetup --set-capacity "$(readlink mount/disk)"
	fi
}

# load ROOM ARGUMENTS...: puts a new image on the block device, which gets its size and ROOM bytes more.
load() {
	rm -rf state
	"$TARGET" image create backing/new "${@:2}"
	blkdiscard --force mount/disk
	resize $(($(stat -c %s backing/new) + $1))
	dd if=backing/new of=mount/disk bs=64k conv=sparse,notrunc,fsync status=none
	rm backing/new
}

ready() {
	[[ -s status ]] || [[ $(tail -n 1 document) == *'}' ]]
}

# start ARGUMENTS...: starts `serve` and prints its document.
start() {
	# An SMB share cannot hold a Unix socket.
	if [[ -e smb.conf ]]; then set -- "$@" --control "$WORK/control.sock"; fi
	# A guest serves the test through the lab's network.
	if [[ $* == *"--listen 10."* ]]; then set -- "$@" --allow-anyone; fi
	rm -f status
	: >document
	(
		"$TARGET" serve --json "$@" >document 2>serve.log &
		echo $! >pid
		wait $! && echo 0 >status || echo $? >status
	) </dev/null >/dev/null 2>&1 &
	retry ready
	if [[ -s status ]]; then cat serve.log; return 1; fi
	cat document
}

# stop SIGNAL STATUS: ends `serve`, which must exit with that status.
stop() {
	kill "-$1" "$(<pid)"
	retry test -s status
	[[ $(<status) == "$2" ]] || { cat serve.log; return 1; }
}
