# shellcheck shell=bash
# containerd 2, with pods as a kubelet would start them, and a container of `ctr`.

test_containerd() {
    local guest
    start_daemons ''
    step "host-b joins" join_cluster
    create_backend
    for guest in host-a host-b; do
        step "$guest has the CNI plug-in" on $guest 'vxmesh install cni backend'
        start $guest containerd 'containerd --config containerd.toml'
        await "$guest has containerd" on $guest 'ctr version'
        step "$guest has the image" on $guest 'ctr --namespace k8s.io image import server.tar'
    done

    step "the database starts" on host-b './run-pod db --annotation vxmesh/service store'
    await_database
    step "web starts" on host-a './run-pod web --host-port 8080 >web.id'
    step "job starts" on host-a './run-pod job --annotation vxmesh/allow db:80,good.example:80 >job.id'

    check_published_port
    # `ctr` creates no resolv.conf.
    step "a container's very first lookup finds the database" \
        on host-a "ctr --namespace k8s.io run --cni --rm localhost/server:latest first \
            sh -c 'echo nameserver 127.0.0.11 >/etc/resolv.conf; wget -qO- http://db | grep ^db'"
    check_virtual_ip './in-pod web.id'
    check_allowlist './in-pod job.id' './in-pod web.id'
    check_status
}
