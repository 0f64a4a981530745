# shellcheck shell=bash
# Docker, with Compose files that know nothing of the kernel.

start_dockerd() {
    start "$1" dockerd 'dockerd --iptables=false --ip6tables=false --bridge=none --feature containerd-snapshotter=true'
}

join_with_docker() {
    local token
    token=$(on host-a 'vxmesh cluster token --quiet') \
        && on host-b "vxmesh install docker --join 192.0.2.1:7947 --token $token"
}

test_docker() {
    local guest
    step "doctor says what Docker needs" prints 'iptables=false --ip6tables=false --bridge=none' \
        on host-a 'vxmesh doctor'

    start_daemons --docker
    start_dockerd host-a
    start_dockerd host-b
    for guest in host-a host-b; do
        await "$guest has Docker" on $guest 'docker version'
        step "$guest has the image" on $guest 'docker load --input server.tar'
    done
    step "vxmesh is installed in Docker" on host-a 'vxmesh install docker'
    step "host-b joins" join_with_docker
    create_backend
    for guest in host-a host-b; do
        step "$guest uses the context" on $guest 'docker context use vxmesh'
        await "Docker on $guest knows the network" on $guest 'docker network inspect backend'
    done

    step "the database is healthy" on host-b 'cd database; docker compose up --wait'
    await_database
    step "the application starts" on host-a 'cd shop; docker compose up --wait'

    check_shop docker
    step "host-b's Docker is not offered the default network" \
        refuses 'not found' host-b 'docker network inspect shop_default'
    check_status

    step "the application stops" on host-a 'cd shop; docker compose down'
    await "its port is closed" refuses 'Failed to connect' host-a 'curl -sS -m 30 http://127.0.0.1:8080'
}
