# shellcheck shell=bash
# The daemon, started by its unit, does everything that needs privileges.
install -D -t /etc/vxmesh /usr/local/share/doc/vxmesh/vxmesh.toml
test -s /usr/local/share/vxmesh/prometheus-alerts.yml
test -s /usr/local/share/vxmesh/grafana-dashboard.json
echo 'flow-log = "/var/log/vxmesh/flows.json"' >>/etc/vxmesh/vxmesh.toml
if [[ -n ${VXMESH_TEST_USER-} ]]; then echo "user = \"$VXMESH_TEST_USER\"" >>/etc/vxmesh/vxmesh.toml; fi
systemctl daemon-reload
systemctl enable --now vxmesh
# Real time is forbidden, but not by a filter that also refuses short time slices.
systemctl show --property RestrictRealtime vxmesh | grep RestrictRealtime=no
grep -E 'realtime priority +0 +0' "/proc/$(systemctl show --property MainPID --value vxmesh)/limits"

# Another host, whose daemon has no limits.
on-b() { vxmesh --socket /run/b.sock "$@"; }
ip netns exec host-b vxmesh daemon --name host-b --advertise eth0 \
    --data-dir /run/b --socket /run/b.sock 2>/run/b.log &
eventually on-b status
on-b cluster join --token "$(vxmesh cluster token --quiet)" 192.0.2.1

# An encrypted network, DNS, egress.
vxmesh network create blue --opt encrypted --subnet 10.1.0.0/24
vxmesh attach blue --netns web --publish 80:80
on-b attach blue --netns db
eventually ip netns exec web ping -c 1 db
eventually vxmesh network verify blue
ip netns exec web ping -c 1 198.51.100.2
serve outside
connect outwards 198.51.100.2

# Published ports. The service tests its container before the port opens.
ip netns exec web python3 -m http.server 80 &>/dev/null &
eventually ip netns exec outside curl --silent --fail 198.51.100.1:80
vxmesh service create shop --network blue --publish 8080:80 --health tcp:80,interval=1s
vxmesh detach web
vxmesh attach blue --netns web --service shop
eventually ip netns exec outside curl --silent --fail 198.51.100.1:8080

# Traffic: a container's sockets are read, and connections are logged.
eventually vxmesh explain db shop:80
eventually on-b explain db web:80
eventually grep '"destination_port":80' /var/log/vxmesh/flows.json

# A virtual machine, and a container whose namespace only another user reaches.
vxmesh attach blue --tap vm0 --name vm
vxmesh detach vm
install -d -m 700 -o nobody /run/user/65534
touch /run/user/65534/box
ip netns add box
mount --bind /run/netns/box /run/user/65534/box
vxmesh attach blue --netns /run/user/65534/box --name box

# The name of another user's program that has a published port.
python3 -c '
import os, socket
server = socket.create_server(("", 9000))
server.set_inheritable(True)
os.setuid(65534)
os.execlp("sleep", "sleep", "60")' &
eventually grep :2328 /proc/net/tcp
vxmesh service update shop --publish-add 9000:80
names-holder() { vxmesh status --format json | grep 'port 9000/tcp is closed on this host: it is in use by sleep'; }
eventually names-holder

# A slow container: the kernel runs a long filter for each of its packet sockets.
ip netns exec web python3 -c '
import ctypes, socket, struct, time
steps = [(0x00, 0xffffffff)] + 4094 * [(0x34, 1)] + [(0x06, 0)]
program = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", code, 0, 0, k) for code, k in steps))
sockets = [socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3)) for _ in range(200)]
for s in sockets: s.setsockopt(socket.SOL_SOCKET, 26, struct.pack("HL", len(steps), ctypes.addressof(program)))
time.sleep(60)' &
is-threaded() { ip netns exec db ping -f -c 20 -W 1 web; vxmesh endpoint inspect web | grep '"threaded"'; }
eventually is-threaded

# dockerd finds the plug-in, also if vxmesh starts first. Whoever may use dockerd's socket may use
# that of vxmesh.
make_dockers_socket
echo 'docker = "unix:///run/docker.sock"' >>/etc/vxmesh/vxmesh.toml
systemctl restart vxmesh
test -S /run/docker/plugins/vxmesh.sock
belongs-to /run/vxmesh/docker.sock 'root:docker 660'

# One process serves that socket in the unit's sandbox, also while the unit is stopped.
context_process=$(pgrep --full '^vxmesh hold --listener')
systemctl stop vxmesh
curl --silent --max-time 30 --unix-socket /run/vxmesh/docker.sock http://docker/networks |
    grep 'vxmesh daemon, which is not running'
systemctl start vxmesh
test "$(pgrep --full '^vxmesh hold --listener')" = "$context_process"

# A reload reaches the daemon.
systemctl reload vxmesh
has-reloaded() { vxmesh events --here --format json | grep 'reloaded .* and log-level'; }
eventually has-reloaded
