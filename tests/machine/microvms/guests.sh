# shellcheck shell=bash disable=SC2034,SC2154
# Starts and stops the two guests, host-a and host-b, and runs commands in them.

# The process of each guest's QEMU, and this side of its second serial port.
declare -A qemu commands answers
booted=()

# pack_programs VXMESH: makes the disk that the guests mount at /usr/local.
pack_programs() {
    local root=$work/programs
    install -D --strip "$1" "$root/bin/vxmesh"
    cp --archive "$installed"/dockerd-unstable/usr/*bin/* "$root/bin"
    install -D -t "$root/lib/docker/cli-plugins" "$installed/compose/bin/docker-compose"

    # This build of Podman has its own path compiled in, and reads its settings only from there.
    local podman=$root/${installed#/usr/local/}/podman
    mkdir -p "$podman"
    cp --archive "$installed"/podman/{bin,etc,lib,libexec,share} "$podman"
    ln -s "$installed"/podman/bin/{podman,conmon} "$root/bin/"

    cp --archive tests/machine/microvms "$root/test"
    install -t "$root/test" tests/machine/plug
    cc -static -O -o "$root/bin/serve" tests/support/engines/serve.c
    tests/machine/microvms/server-image "$root/bin/serve" "$root/test/server.tar"

    mke2fs -q -t ext4 -d "$root" "$work/programs.disk" 2G >/dev/null
    rm -r "$root"
}

# start_guest NAME ADDRESS QEMU_OPTION…
start_guest() {
    local name=$1 fd writer parameters=("${kernel_parameters[@]}" -- "$1" "$2")

    mkfifo "$work/$name".{in,out}
    # QEMU inherits the only writer, so that a read ends at once if the guest dies.
    exec {writer}<>"$work/$name.out"
    TMPDIR=$work qemu-system-x86_64 "${accelerator[@]}" -m 2048 -nodefaults -no-reboot -display none \
        -serial "file:$work/$name.console" -serial "pipe:$work/$name" "${@:3}" \
        -drive "file=$image/disk,format=raw,if=virtio,snapshot=on" \
        -drive "file=$work/programs.disk,format=raw,if=virtio,snapshot=on" \
        -kernel "$image/vmlinuz" -initrd "$image/initrd.img" -append "${parameters[*]}" \
        </dev/null 2>"$work/$name.errors" &
    qemu[$name]=$!

    exec {fd}<>"$work/$name.in"
    commands[$name]=$fd
    exec {fd}<"$work/$name.out" {writer}>&-
    answers[$name]=$fd
}

# Boots both guests from fresh disks. Their link is a Unix socket that leads nowhere else. host-b has a second card on
# it, for the namespace that plays the outside world.
start_guests() {
    local link=stream,id=link,addr.type=unix,addr.path=$work/link card=virtio-net-pci,romfile=,mac=02:00:00:00:00:0
    rm -f "$work"/{link,host-*}

    start_guest host-b 192.0.2.2 -netdev "$link,server=on" -netdev hubport,id=uplink,hubid=0,netdev=link \
        -netdev hubport,id=card2,hubid=0 -device "${card}2,netdev=card2" \
        -netdev hubport,id=card3,hubid=0 -device "${card}3,netdev=card3"
    await "the link is there" test -S "$work/link"
    start_guest host-a 192.0.2.1 -netdev "$link,server=off" -device "${card}1,netdev=link"

    step "host-a boots" read_answer host-a
    step "host-b boots" read_answer host-b
    booted=(host-a host-b)
}

stop_guests() {
    local name
    for name in "${!qemu[@]}"; do
        kill "${qemu[$name]}" 2>/dev/null || true
        wait "${qemu[$name]}" || true
    done
    qemu=() booted=()
}

# read_answer GUEST: prints the output of the guest's command, and returns its status.
read_answer() {
    local line
    # The guest itself ends a command that hangs, so only a frozen guest is silent for longer.
    while IFS= read -r -t 3600 line <&"${answers[$1]}"; do
        case $line in
            out\ *) echo "${line#out }" ;;
            err\ *) echo "${line#err }" >&2 ;;
            status\ *) return "${line#status }" ;;
        esac
    done
    echo "$1 does not answer: $(tail -n 40 "$work/$1".{errors,console})" >&2
    return 1
}

# on GUEST SCRIPT: runs shell commands in a guest. Programs in the background need a redirection of their output.
on() {
    printf '%s\0' "$2" >&"${commands[$1]}"
    read_answer "$1"
}
