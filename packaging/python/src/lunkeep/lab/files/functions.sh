# shellcheck shell=bash disable=SC1091
# The guest's half of node.py. Every script reads this first.
unset BASH_ENV
. /run/lab/env

# lab-start HOST-NAME INITIATOR-NAME
lab-start() {
	echo "$1" >/proc/sys/kernel/hostname
	echo "127.0.0.1 localhost $1" >/etc/hosts
	echo "InitiatorName=$2" >/etc/iscsi/initiatorname.iscsi
	modprobe -a virtio_net iscsi_tcp sd_mod sg
	printf '%s\n' 'link set lo up' 'link set eth0 up' 'address add 169.254.86.15/24 dev eth0' | ip -batch -
	/usr/lib/systemd/systemd-udevd --daemon &>/dev/console
	iscsid &>/dev/console
}

# lab-forward ADDRESS PORT RELAY: makes a portal appear at its own address, which is what discovery returns.
lab-forward() {
	local listen=TCP4-LISTEN:$2,bind=$1
	if [[ $1 == *:* ]]; then listen="TCP6-LISTEN:$2,bind=[$1]"; fi
	[[ $1 == 127.* || $1 == ::1 ]] || ip address replace "$1" dev lo
	setsid socat -b 262144 "$listen,fork,reuseaddr,nodelay,backlog=64" "TCP4:$3,nodelay" &>/run/lab/socat.log &
	until [[ $(ss -Hltnp "sport = $2") == *"pid=$!,"* ]]; do kill -0 $!; done
}

# lab-login PORTAL TARGET LUN [SETTING VALUE]...: prints the block device.
lab-login() {
	local node=(iscsiadm -m node -p "$1" -T "$2") lun=$3 settings=() session scan device disk luns=() code=0
	shift 3
	# The default of 8 retries would take two minutes to report a closed port.
	set -- node.session.initial_login_retry_max 1 "$@"
	while (($#)); do
		settings+=(-n "$1" -v "$2")
		shift 2
	done
	local before=(/sys/class/iscsi_session/*)
	"${node[@]}" &>/dev/null || "${node[@]}" -o new >/dev/null
	"${node[@]}" -o update "${settings[@]}"
	"${node[@]}" --login >/dev/null || code=$?
	# 15: the session exists, and may have the LUN.
	((code == 0 || code == 15)) || return "$code"
	for session in /sys/class/iscsi_session/*; do
		[[ $(<"$session/targetname") == "${node[6]}" ]] || continue
		((code)) || [[ " ${before[*]} " != *" $session "* ]] || continue
		# This returns when the scan is complete. The disk's driver may still be probing it.
		scan=$(echo "$session"/device/../scsi_host/*)/scan
		echo "- - $lun" >"$scan"
		if ! lab-is-disk "$session"/device/target*/*:"$lun"; then
			# Some targets show a LUN only after LUN 0.
			echo "- - -" >"$scan"
			for device in "$session"/device/target*/*:*; do
				# The index sorts them, and merges those of several sessions.
				if lab-is-disk "$device"; then luns[${device##*:}]=${device##*:}; fi
			done
			[[ ${luns[lun]} ]] || continue
		fi
		for _ in {1..600}; do
			disk=$(compgen -G "$session/device/target*/*:$lun/block/*") && [[ -b /dev/${disk##*/} ]] &&
				udevadm settle && echo "/dev/${disk##*/}" && return
			sleep 0.1
		done
	done
	disk=${luns[*]}
	if [[ $disk ]]; then disk="its disks are at LUN ${disk// /, }"; fi
	echo "the target has no disk at LUN $lun; ${disk:-it shows this initiator no disks}"
	return 1
}

# lab-is-disk DIRECTORY: whether sd or sr takes this SCSI device, by its qualifier and type (SPC-4 §6.6.2).
lab-is-disk() {
	[[ -e $1/inquiry && $(od -An -N1 -tx1 "$1/inquiry") =~ 00|04|05|07|0e|14 ]]
}

lab-logout() {
	udevadm settle
	# 21: there is none.
	iscsiadm -m node --logoutall=all || (($? == 21))
	iscsiadm -m node -o delete || (($? == 21))
}

# lab-job start|stop|wait FILE [SECONDS]: wait prints the exit code, if there is one by then.
lab-job() {
	case $1 in
	start)
		# The lock is held until the exit code is written.
		exec 9>"$2.code"
		flock 9
		: >"$2.out"
		(
			set +e -m
			BASH_ENV=/usr/lib/lab/functions.sh bash -e "$2" </dev/null &>"$2.out" 9>&- &
			echo $! >"$2.pid"
			wait $! 2>/dev/null
			echo $? >&9
		) &>/dev/null &
		until [[ -s $2.pid ]]; do sleep 0.01; done
		;;
	stop) kill -KILL -- "-$(<"$2.pid")" 2>/dev/null || true ;;
	wait) flock -w "$3" "$2.code" cat "$2.code" || true ;;
	esac
}

# lab-unpack NAME DESTINATION: standard input is an archive of NAME.
lab-unpack() {
	local stage
	stage=$(mktemp -d)
	tar -C "$stage" --no-same-owner --warning=no-timestamp -x
	cp -r --preserve=mode "$stage/$1" "$2"
	rm -rf "$stage"
}

# lab-pack PATH: prints an archive of it, or else an error.
lab-pack() {
	local stage
	stage=$(mktemp -d)
	cp -rL --preserve=mode -- "$1" "$stage/copy"
	tar -C "$stage" --hard-dereference --remove-files -c copy 2>/dev/null
}

# lab-shell ROWS COLUMNS TERM
lab-shell() {
	printf '%s\n' "stty rows $1 cols $2" 'PS1="\h:\w# "' >/run/lab/bashrc
	printf '%s\n' 'bash --rcfile /run/lab/bashrc -i' 'echo $? >/run/lab/shell.code' >/run/lab/shell
	TERM=$3 socat - 'EXEC:bash /run/lab/shell,pty,setsid,ctty,stderr' 2>/dev/null || true
	return "$(</run/lab/shell.code)"
}
