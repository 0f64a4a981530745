# shellcheck shell=bash
# What each trait of mod.rs does to a host. A trait has a function TRAIT.PHASE for one or more of these phases:
#
#   boot      once, in the host's own namespaces for network and mounts, when it has its addresses
#   login     in each shell that starts vxmesh
#   service   in the shell that becomes the daemon
#   started   after each start of the daemon
#
# Only settings of those namespaces change. The caller's shell must have `set -e`.

: "${profile_dir:?}" "${repository:?}" "${open_ports:?}" "${traits[*]-}"
disk=$profile_dir/disk
# The programs through which the daemon starts.
launchers=()

# apply_traits PHASE
apply_traits() {
    local name
    [[ $1 != boot ]] || make_ordinary_host
    for name in "${traits[@]}"; do
        compgen -A function "$name." >/dev/null || { echo "traits.sh lacks the trait $name" >&2 && return 1; }
        if declare -F "$name.$1" >/dev/null; then "$name.$1"; fi
    done
}

# exec_daemon COMMAND…
exec_daemon() {
    apply_traits login
    apply_traits service
    exec "${launchers[@]}" "$@"
}

# An /etc of its own, with a local resolver as that of systemd-resolved.
make_ordinary_host() {
    mkdir -m 755 "$disk" "$profile_dir"/{bin,etc}
    mount -t tmpfs -o mode=755 none "$profile_dir/etc"
    # Other tests make and remove files in /etc/netns meanwhile.
    find /etc -mindepth 1 -maxdepth 1 ! -name netns ! -name resolv.conf ! -name machine-id \
        -exec cp -a -t "$profile_dir/etc" {} +
    mount --bind "$profile_dir/etc" /etc
    echo 'nameserver 127.0.0.53' >/etc/resolv.conf
    tr -d - </proc/sys/kernel/random/uuid >/etc/machine-id
}

# move_behind_link FILE MODE: the file's new directory has this mode.
move_behind_link() {
    local elsewhere=$profile_dir/elsewhere-$2
    mkdir -p "$elsewhere"
    chmod "$2" "$elsewhere"
    mv "$1" "$elsewhere/"
    ln -s "$elsewhere/${1##*/}" "$1"
}

has_ipv6() { [[ $(sysctl -n net.ipv6.conf.all.disable_ipv6) == 0 ]]; }
families() { if has_ipv6; then echo -4 -6; else echo -4; fi; }

# add_tunnel NAME ADDRESS: an interface that leads nowhere.
add_tunnel() {
    ip link add "$1" arp off up type veth peer name "$1-end" arp off
    ip link set "$1-end" up
    ip address add "$2" dev "$1"
}

# The daemon's surroundings

PackagedUser.service() { export VXMESH_USER=nobody; }

OldSystemd.boot() {
    local error
    error=$(sed -n 's/^SystemCallErrorNumber=//p' "$repository/dist/vxmesh.service")
    cc -DUNIT_ERROR="$error" -o "$profile_dir/bin/systemd-239" "$repository/tests/support/profile/systemd_239.c"
}
OldSystemd.service() { launchers+=("$profile_dir/bin/systemd-239"); }

OldIptables.boot() {
    local program real
    for program in iptables ip6tables; do
        real=$(command -v $program) || continue
        cat >"$profile_dir/bin/$program" <<END
#!/bin/sh
[ "\$(id -u)" = 0 ] || { echo "Fatal: can't open lock file /run/xtables.lock: Permission denied" >&2; exit 4; }
exec $real "\$@"
END
        chmod 755 "$profile_dir/bin/$program"
    done
}
OldIptables.login() { PATH=$profile_dir/bin:$PATH; }

StrictUmask.login() { umask 027; }

LowLimits.login() { ulimit -S -n 1024 -l 64; }

# The data disk

FullDisk.boot() {
    truncate --size 64M "$profile_dir/disk.img"
    mkfs.ext4 -q -b 4096 -m 45 "$profile_dir/disk.img"
    mount -o loop "$profile_dir/disk.img" "$disk"

    install -o 1 -g 1 /dev/null "$disk/ballast"
    # fallocate(2) keeps the blocks that it has got when it fails.
    setpriv --reuid 1 --regid 1 --clear-groups fallocate --length 64M "$disk/ballast" 2>/dev/null || true
    [[ $(stat --file-system --format %a "$disk") -le 1 ]]
}

NoexecDisk.boot() {
    mount --bind "$disk" "$disk"
    mount -o remount,bind,noexec,nosuid,nodev "$disk"
}

ClosedDataDirectory.boot() { chmod 750 "$disk"; }

HardLinkSnapshot.started() {
    rm -rf "$disk/snapshot"
    mkdir "$disk/snapshot"
    # The other files come and go while the daemon runs.
    ln "$disk"/vxmesh/{lock,state.redb,last-commit} "$disk/snapshot/"
}

# /etc and /proc

ResolvConfLink.boot() { move_behind_link /etc/resolv.conf 755; }

ResolvConfPrivate.boot() { chmod 600 /etc/resolv.conf; }

ResolvConfLate.service() { [[ ! -e /etc/resolv.conf ]] || mv /etc/resolv.conf /etc/resolv.conf.later; }
ResolvConfLate.started() { mv /etc/resolv.conf.later /etc/resolv.conf; }

MachineIdLink.boot() { move_behind_link /etc/machine-id 700; }

# Before Linux 5.8, the option would hold for all mounts of /proc. Those kernels know only the number, and refuse this.
HiddenProcesses.boot() { mount -t proc -o hidepid=invisible proc /proc; }

ProcNoatime.boot() { mount -o remount,bind,noatime /proc; }

# The IP stack

Ipv6Disabled.boot() { sysctl -qw net.ipv6.conf.{all,default}.disable_ipv6=1; }

BindV6Only.boot() { sysctl -qw net.ipv6.bindv6only=1; }

NonlocalBind.boot() { sysctl -qw net.ipv{4,6}.ip_nonlocal_bind=1; }

StrictRpFilter.boot() {
    # The highest of the values counts, and 2 is the loose mode.
    local setting
    for setting in /proc/sys/net/ipv4/conf/*/rp_filter; do echo 1 >"$setting"; done
}

HardenedSysctls.boot() {
    sysctl -qw net.ipv{4,6}.conf.{all,default}.accept_{redirects,source_route}=0 \
        net.ipv4.conf.{all,default}.{send_redirects=0,secure_redirects=0,arp_ignore=2,arp_announce=2} \
        net.ipv6.conf.{all,default}.accept_ra=0 net.ipv4.tcp_{timestamps=0,rfc1337=1}
}

ForwardDrop.boot() {
    nft -f - <<'END'
table inet forward_drop {
    chain forward {
        type filter hook forward priority 0; policy drop
        iifname "docker0" accept
        oifname "docker0" ct state established,related accept
    }
}
END
}

InputDrop.boot() {
    nft -f - <<END
table inet input_drop {
    chain input {
        type filter hook input priority 0; policy drop
        iifname "lo" accept
        ct state established,related accept
        meta l4proto ipv6-icmp accept
        ct state invalid drop
        icmp type echo-request accept
        udp dport { 4789, 7946, $open_ports } accept
        tcp dport { 7946, $open_ports } accept
    }
}
END
}

UnderlayGro.boot() {
    local card
    for card in $(ip -brief link show type veth | cut -d @ -f 1); do
        # A veth joins only what its sender could have joined, unless it forwards UDP so.
        ethtool --features "$card" gro on rx-udp-gro-forwarding on
    done
}

# Routes

NoDefaultRoute.boot() {
    ip -4 route flush exact 0.0.0.0/0
    ip -6 route flush exact ::/0
}

ModemAddress.boot() { add_tunnel wwan0 192.0.0.2/27; }

OpenVpn.boot() {
    local route routes=(0.0.0.0/1 128.0.0.0/1)
    if has_ipv6; then routes+=(::/3 2000::/4 3000::/4 fc00::/7); fi

    add_tunnel tun0 10.8.0.6/24
    for route in "${routes[@]}"; do ip route add "$route" dev tun0; done
}

WgQuick.boot() {
    local family
    add_tunnel wg0 10.66.0.2/32
    sysctl -qw net.ipv4.conf.all.src_valid_mark=1
    for family in $(families); do
        ip "$family" route add default dev wg0 table 51820
        ip "$family" rule add not fwmark 51820 table 51820
        ip "$family" rule add table main suppress_prefixlength 0
    done
}

Tailscale.boot() {
    local family
    add_tunnel tailscale0 100.101.102.103/32
    ip route add 100.100.100.100 dev tailscale0 table 52
    if has_ipv6; then ip route add fd7a:115c:a1e0::/48 dev tailscale0 table 52; fi
    for family in $(families); do
        ip "$family" rule add priority 5210 fwmark 0x80000/0xff0000 table main
        ip "$family" rule add priority 5230 fwmark 0x80000/0xff0000 table default
        ip "$family" rule add priority 5250 fwmark 0x80000/0xff0000 unreachable
        ip "$family" rule add priority 5270 table 52
    done
}

TailscaleExitNode.boot() {
    local family subnet
    [[ " ${traits[*]} " == *" Tailscale "* ]] || Tailscale.boot
    for family in $(families); do
        ip "$family" route add default dev tailscale0 table 52
        for subnet in $(ip "$family" route show proto kernel | cut -d ' ' -f 1 | sort --unique); do
            ip "$family" route add throw "$subnet" table 52
        done
    done
}

ManyRoutes.boot() {
    add_tunnel bgp0 100.127.0.2/30
    printf 'route add %s.0/24 via 100.127.0.1\n' 20.{0..199}.{0..249} | ip -batch -
}
