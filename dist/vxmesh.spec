# dist/package defines vxmesh_version, and tree: a directory with the finished files.

# The binary is static and stripped already, and may be of another architecture.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none

Name: vxmesh
Version: %{vxmesh_version}
Release: 1
Summary: Userspace VXLAN overlay network for containers
License: MIT OR Apache-2.0
AutoReqProv: no
# By path, since distributions name the package differently.
Requires(post): /usr/sbin/useradd

%description
A daemon on each host connects containers through TAP devices, and carries
their traffic to other hosts as VXLAN. No kernel module is needed.

%install
cp -a %{tree}/. %{buildroot}

%post
# The daemon becomes the first user. The edge process has the second, so that no other process can end it.
for user in vxmesh vxmesh-edge; do
    # An administrator may have made a group of this name.
    group=--user-group
    if getent group $user >/dev/null; then group=--gid=$user; fi
    getent passwd $user >/dev/null ||
        useradd --system $group --no-create-home --home-dir /nonexistent --shell /usr/sbin/nologin $user || :
done
# An upgrade restarts the daemon under running containers. A first installation starts nothing, as
# is usual with rpm.
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
    systemctl try-restart vxmesh.service || :
fi

%preun
# The argument counts the versions that stay.
if [ "$1" -eq 0 ] && [ -d /run/systemd/system ]; then
    systemctl disable --now vxmesh.service || :
    # The processes that outlive the daemon, and the host's routes to containers.
    systemctl kill vxmesh.service 2>/dev/null || :
    ip link delete vxmesh0 2>/dev/null || :
    for family in -4 -6; do ip $family rule delete iif lo table 4789 2>/dev/null || :; done
    # The copy of DOCKER-USER for the ports of Docker's containers.
    for iptables in iptables ip6tables; do
        chains=$($iptables -w -S 2>/dev/null | sed -n 's/^-N \(VXMESH-[0-9A-Za-z]*\)$/\1/p')
        $iptables -w -D INPUT -j VXMESH-INPUT 2>/dev/null || :
        for step in -F -X; do for chain in $chains; do $iptables -w $step "$chain" || :; done; done
    done
fi

%postun
if [ -d /run/systemd/system ]; then systemctl daemon-reload; fi

%files
%defattr(-,root,root,-)
%dir /etc/vxmesh
%config(noreplace) /etc/vxmesh/vxmesh.toml
/usr/bin/vxmesh
/usr/lib/systemd/system/vxmesh.service
/usr/share/bash-completion/completions/vxmesh
/usr/share/fish/vendor_completions.d/vxmesh.fish
/usr/share/vxmesh
/usr/share/zsh/site-functions/_vxmesh
%doc /usr/share/man/man1/vxmesh*
%license /usr/share/doc/vxmesh
