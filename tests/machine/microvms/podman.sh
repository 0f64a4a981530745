# shellcheck shell=bash disable=SC2154
# Podman 5, with netavark, and Docker's Compose as a client of its API.

# This build of Podman reads no /etc/containers by itself.
configure_podman() {
    on "$1" "install -D -m 644 -t /etc/containers containers.conf $installed/podman/etc/containers/policy.json
        mount --bind /etc/containers $installed/podman/etc/containers"
}

test_podman() {
    local guest compose='docker --host unix:///run/podman.sock compose'
    step "doctor says what Podman needs" prints 'firewall_driver = "none"' on host-a 'vxmesh doctor'

    start_daemons ''
    step "host-b joins" join_cluster
    create_backend
    for guest in host-a host-b; do
        step "Podman on $guest has its settings" configure_podman $guest
        step "$guest has the image" on $guest 'podman load --input server.tar'
        step "vxmesh is installed in Podman on $guest" on $guest 'vxmesh install podman backend'
        start $guest podman 'podman system service --time 0 unix:///run/podman.sock'
        await "$guest has Podman's API" on $guest 'test -S /run/podman.sock'
    done

    step "the database starts" on host-b "$compose --project-directory database up --detach"
    await_database

    # Podman would make this network a bridge.
    step "the project's default network is created" on host-a 'vxmesh install podman shop_default'
    start host-a compose "$compose --project-directory shop up --detach"
    # Podman leaves health checks to systemd's timers.
    await "cache is healthy" on host-a 'podman healthcheck run shop-cache-1'
    await "the application starts" on host-a 'grep "shop-web-1 Started" /var/log/test/compose'

    check_shop podman
    check_status
}
