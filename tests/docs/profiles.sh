# shellcheck shell=bash
# The functions that profiles.rs calls in a host's shell, beside those of tests/support/profile/traits.sh.

boot() {
    apply_traits boot
    start_resolver

    # What a user without root needs. The binary may lie in root's home.
    mount -t tmpfs -o mode=755 none /dev/net
    mknod -m 666 /dev/net/tun c 10 200
    install -D /dev/null /run/bin/vxmesh
    mount --bind "$(command -v vxmesh)" /run/bin/vxmesh

    apply_traits login
}

# The host's resolver has the address 203.0.113.5 for each name.
start_resolver() {
    python3 -c '
import socket
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind(("127.0.0.53", 53))
while True:
    query, client = server.recvfrom(512)
    question = query[12:query.index(0, 12) + 5]
    is_for_ipv4 = question[-4:-2] == b"\0\1"
    header = query[:2] + bytes([0x81, 0x80, 0, 1, 0, is_for_ipv4, 0, 0, 0, 0])
    record = bytes([0xC0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 203, 0, 113, 5])
    server.sendto(header + question + record * is_for_ipv4, client)' &
    eventually grep 3500007F:0035 /proc/net/udp
}

# start_daemon OPTION…
start_daemon() {
    (exec_daemon vxmesh daemon --data-dir "${data_dir:?}" --socket-group daemon "$@") 2>>/var/log/vxmesh.log &
    daemon=$!
    eventually answers_or_has_ended
    vxmesh node ls || { cat /var/log/vxmesh.log && return 1; }
    apply_traits started
}

answers_or_has_ended() { vxmesh node ls || ! kill -0 "$daemon"; }

stop_daemon() {
    kill "$daemon"
    wait "$daemon"
}

# as_user COMMAND…: as a member of the socket's group.
as_user() {
    (cd / && exec setpriv --reuid 4711 --regid 4711 --groups daemon env PATH=/run/bin:/usr/bin:/bin "$@" </dev/null)
}

# Asks as a user, so the socket's group must get through to it.
names_only_the_full_disk() {
    local status
    status=$(as_user vxmesh status) || return
    echo "$status"
    grep -A 1 '^1 problem' <<<"$status" | grep 'the disk containing'
}

# eventually COMMAND…
eventually() {
    local deadline=$((SECONDS + 60))
    until "$@" </dev/null &>/run/attempt; do
        if [[ $SECONDS -ge $deadline ]]; then
            echo "not in time: $*"
            cat /run/attempt /var/log/vxmesh.log
            return 1
        fi
        sleep 0.1
    done
}
