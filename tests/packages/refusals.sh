# shellcheck shell=bash
# A daemon that cannot start says why, and is started again only if that may help.
config=/etc/vxmesh/vxmesh.toml
install -D /usr/local/share/doc/vxmesh/vxmesh.toml $config
systemctl daemon-reload

starts() { systemctl show --value --property NRestarts vxmesh; }
# refuses SENTENCE: the first start is the last.
refuses() {
    not systemctl start vxmesh
    systemctl is-failed vxmesh
    test "$(starts)" = 0
    # systemctl ends with a status of its own for a failed service.
    { systemctl status vxmesh || true; } | grep "Status: .*$1"
    grep "vxmesh: .*$1" /run/vxmesh.log
}

echo 'colour = "blue"' >>$config
refuses 'line .*: unknown key .colour'
sed -i '/colour/d' $config

systemctl start vxmesh
systemctl stop vxmesh
cp /var/lib/vxmesh/state.redb /run/backup
echo nonsense >/var/lib/vxmesh/state.redb
refuses 'state.redb cannot be read .*: restore it from a backup'
cp /run/backup /var/lib/vxmesh/state.redb

# Another program ends some time, so the daemon is started until then, but not all the time.
python3 -c '
import signal, socket
server = socket.create_server(("192.0.2.1", 7946))
signal.pause()' &
holder=$!
eventually grep :1F0A /proc/net/tcp
systemctl start --no-block vxmesh
was-started() { test "$(starts)" -ge "$1"; }
eventually was-started 1
before=$(date +%s%N)
eventually was-started 2
test $(($(date +%s%N) - before)) -gt 1500000000
grep 'vxmesh: cannot bind the control port on 192.0.2.1:7946' /run/vxmesh.log
kill $holder
eventually systemctl is-active vxmesh
vxmesh status

# The filter of systemd 239 lacks these calls. The daemon and its helper must start threads without them.
printf '[Service]\nSystemCallFilter=~clone3 rseq\n' >/run/systemd/system/vxmesh.service.d/old.conf
systemctl daemon-reload
systemctl restart vxmesh
vxmesh status
rm /run/systemd/system/vxmesh.service.d/old.conf
systemctl daemon-reload

# Without a place for the sockets that only Docker needs, everything else works.
echo 'docker = "unix:///run/docker.sock"' >>$config
touch /run/vxmesh/docker.sock
systemctl restart vxmesh
names-problem() { vxmesh status --format json | grep "$1"; }
eventually names-problem "the vxmesh Docker context does not work: .* /run/vxmesh/docker.sock"
rm /run/vxmesh/docker.sock
eventually test -S /run/vxmesh/docker.sock

# An administrator's unit may lack a capability. Only root can use the socket then.
# The socket would outlive this daemon, with the group that it gives it.
systemctl stop vxmesh
make_dockers_socket
printf '[Service]\nCapabilityBoundingSet=~CAP_CHOWN\n' >/run/systemd/system/vxmesh.service.d/less.conf
systemctl daemon-reload
systemctl start vxmesh
eventually names-problem "only root can use the vxmesh Docker context: .* give the daemon CAP_CHOWN"
belongs-to /run/vxmesh/docker.sock 'root:root 660'
