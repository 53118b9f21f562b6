#!/bin/sh
# Runs the scripts that arrive on standard input, one at a time, with the shell that the arguments name.
#
# Request:  TOKEN SECONDS INPUT BASE64-SCRIPT, and a newline. The script is killed after SECONDS, unless that is 0.
#           INPUT is the number of bytes that follow as its standard input, or "-" to lend it the channel.
# Response: its output, then "@@lab TOKEN EXIT-CODE" and a newline.
exec 3<&0
echo '@@lab ready'
while read -r token seconds input script; do
	file=/run/lab-$token limit=
	echo "$script" | base64 -d >"$file"
	[ "$seconds" = 0 ] || limit="timeout -s KILL $seconds"
	case $input in
	0) exec 4</dev/null ;;
	-) exec 4<&3 ;;
	*) head -c "$input" >/run/lab-input && exec 4</run/lab-input && rm /run/lab-input ;;
	esac
	# In a subshell, so that this shell's "Killed" is not part of the output.
	# shellcheck disable=SC2086
	(exec setsid $limit "$@" "$file" <&4 2>&1 3<&- 4<&-)
	echo "@@lab $token $?"
done
