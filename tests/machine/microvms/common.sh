# shellcheck shell=bash
# The steps that are the same for each engine.
#
# Each engine starts three containers on the network `backend`. `db` runs on host-b, as the backend of the service
# `store`. `web` runs on host-a, and has the published port 8080. `job` runs there too, and may reach only db and
# good.example. Each server answers with its host name and its client's address.

router=192.0.2.254
store_ip=10.9.0.2
# What a site answers to host-a, and so to its containers.
from_host='^site 192.0.2.1 $'

# start GUEST NAME COMMAND: runs a server in the background, with the log /var/log/test/NAME.
start() { on "$1" "mkdir -p /var/log/test; setsid $3 &>/var/log/test/$2 &"; }

# refuses PATTERN GUEST SCRIPT: the commands fail, and for this reason.
refuses() { prints "$1" on "$2" "if { $3; } &>/run/refusal; then echo 'it has succeeded'; else cat /run/refusal; fi"; }

# check_kernel GUEST: tries to use what a microVM lacks.
check_kernel() {
    local type
    for type in bridge veth 'vxlan id 1 dstport 4789'; do
        step "$1 has no ${type%% *}" refuses 'Unknown device type' "$1" "ip link add probe type $type"
    done
    step "$1 has no nf_tables" refuses 'Protocol not supported' "$1" 'iptables-nft -t nat -S'
    step "$1 has no iptables" refuses "can't initialize iptables table" "$1" 'iptables-legacy -t nat -S'
    step "$1 has no ip6tables" refuses "can't initialize ip6tables table" "$1" 'ip6tables-legacy -t nat -S'
    # 0x480 is IP_VS_SO_GET_VERSION.
    step "$1 has no ip_vs" refuses 'Protocol not available' "$1" \
        'python3 -c "import socket; socket.socket().getsockopt(socket.IPPROTO_IP, 0x480, 64)"'
}

# The namespace `outside` on host-b is the guests' router and resolver, a client, and the two sites.
start_outside() {
    step "the outside has its addresses" on host-b "./plug outside 3 $router 203.0.113.10 203.0.113.66"
    start host-b resolver 'ip netns exec outside ./resolver'
    start host-b sites 'ip netns exec outside unshare --uts sh -c "hostname site; exec serve"'
    await "host-a reaches a site by name" prints "$from_host" on host-a 'curl -sS -m 30 http://good.example'
}

# start_daemons OPTIONS
start_daemons() {
    local guest
    for guest in host-a host-b; do start $guest vxmesh "vxmesh daemon $1"; done
    for guest in host-a host-b; do await "the daemon of $guest answers" on $guest 'vxmesh node ls'; done
}

join_cluster() {
    local token
    token=$(on host-a 'vxmesh cluster token --quiet') && on host-b "vxmesh cluster join 192.0.2.1 --token $token"
}

create_backend() {
    step "the network is created" on host-a 'vxmesh network create backend --subnet 10.9.0.0/24'
    step "the service is created" on host-a 'vxmesh service create store --network backend'
    await "host-b knows the service" on host-b 'vxmesh service inspect store'
}

await_database() { await "host-a knows the database" prints 'store 1/1' on host-a 'vxmesh service ls'; }

check_published_port() {
    await "the published port sees its client's address" prints " $router \$" \
        on host-b 'ip netns exec outside curl -sS -m 30 http://192.0.2.1:8080'
    step "host-a reaches the port too" on host-a 'curl -sS -m 30 http://127.0.0.1:8080'
}

# check_virtual_ip IN_WEB: the argument is the start of a command that runs a program in `web`.
check_virtual_ip() {
    step "store has a virtual IP" prints "Address: $store_ip " on host-a "$1 nslookup -type=a store."
    step "the virtual IP leads to the database" prints '^db 10\.9\.0\.' on host-a "$1 wget -qO- http://store"
}

count_queries() { on host-b "grep --count --line-regexp $1 /var/log/test/resolver || true"; }

# check_allowlist IN_JOB IN_WEB
check_allowlist() {
    step "job reaches the database" prints '^db ' on host-a "$1 wget -qO- http://db"
    step "job reaches the allowed site" prints "$from_host" on host-a "$1 wget -qO- http://good.example"
    step "job cannot resolve the other site" refuses NXDOMAIN host-a "$1 nslookup -type=a other.example."
    step "job cannot reach its address" refuses 'Connection refused' host-a "$1 wget -qO- http://203.0.113.66"
    step "the resolver was not asked for it" prints '^0 $' count_queries other.example

    step "web, without rules, reaches that site" prints "$from_host" on host-a "$2 wget -qO- http://other.example"
    step "the resolver was asked now" prints '^[1-9]' count_queries other.example
}

# check_shop ENGINE: checks the containers of shop/compose.yml.
check_shop() {
    local in_web="$1 exec shop-web-1"
    check_published_port
    step "web's very first lookup has found the database" prints '^db ' on host-a "$in_web cat /first-answer"
    step "web finds cache on the default network" prints '^cache ' on host-a "$in_web wget -qO- http://cache"
    step "a container without ports or labels has egress" prints "$from_host" \
        on host-a "$1 exec shop-cache-1 wget -qO- http://good.example"
    check_virtual_ip "$in_web"
    check_allowlist "$1 exec shop-job-1" "$in_web"
}

check_status() {
    await "host-a has no problem" on host-a 'vxmesh status --check'
    await "host-b has no problem" on host-b 'vxmesh status --check'
    step "doctor agrees" prints '^vxmesh works here' on host-a 'vxmesh doctor'
}
