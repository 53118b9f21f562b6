# shellcheck shell=bash
# Makes a host of the cluster from the namespaces of tests/lab/libvirt, and then runs each line of its input.
# The working directory has the test's files, and $INITIATOR is the program.
ip link add br0 up type bridge
printf '%s\n' '127.0.0.1 localhost' '198.51.100.11 alpha' '198.51.100.12 beta' >/etc/hosts
mkdir -p /etc/lunkeep /run/{resource-agents,sshd}
cp libvirt-guest.xml /etc/lunkeep

# One key serves both hosts and their root accounts. Root gets a new home, so that ssh sees nothing of the real one.
install -d -m 700 /run/root/.ssh
sed -i 's|^root:.*|root:x:0:0::/run/root:/bin/sh|' /etc/passwd
echo 'root:*:::::::' >/etc/shadow
useradd --system sshd || true
cp key /run/root/.ssh/id_ed25519
cp key.pub /run/root/.ssh/authorized_keys
echo "alpha,beta $(cat key.pub)" >/run/root/.ssh/known_hosts
"$SSHD" -f /dev/null -h "$PWD/key" -o StrictModes=no

"$INITIATOR" node --state "$PWD/$(hostname)" cluster.toml &
# shellcheck disable=SC2034 # The lines of the input use it.
daemon=$!
while read -r line; do eval "$line"; done
