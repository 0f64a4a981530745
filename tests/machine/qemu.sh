# shellcheck shell=bash disable=SC2034
# What the tests in VMs need to start QEMU. A script that sources this file defines `work`, its temporary directory.

export PATH="$PATH:/usr/sbin:/sbin"
installed=/usr/local/lib/vxmesh-tests
# An emulated CPU would lose its TLB at each system call with page table isolation, and translate each program
# anew with random addresses.
kernel_parameters=(console=ttyS0 quiet panic=-1 mitigations=off norandmaps)

skip() {
    echo "SKIPPED: $1"
    exit 77
}

# Inside another VM, /dev/kvm may open and yet run no ordinary kernel. Without a disk, one that runs panics in a second.
boots_with_kvm() {
    timeout --foreground 10 qemu-system-x86_64 -accel kvm -cpu host -m 256 -nodefaults -no-reboot -display none \
        -serial "file:${work:?}/probe" -kernel "$image/vmlinuz" -append "console=ttyS0 panic=-1" 2>/dev/null \
        && grep -q 'Unable to mount root' "$work/probe"
}

# prepare_qemu NAME SCRIPT PROGRAM…: sets `image`, `accelerator` and `is_emulated`, or skips the test if it cannot run
# here. The script makes the image of this name if it is missing, and needs these programs.
prepare_qemu() {
    local program
    [[ $(uname -m) == x86_64 ]] || skip "the VM is for x86-64"
    [[ $EUID -eq 0 ]] || skip "the VM's disk needs root"
    for program in qemu-system-x86_64 mke2fs dpkg-deb cc "${@:3}"; do
        command -v "$program" >/dev/null || skip "$program is not installed"
    done

    image=$installed/$1
    [[ -e $image ]] || "$2" "$image" || skip "Debian cannot be installed from this machine's mirror"

    accelerator=(-accel kvm -cpu host -smp 2) is_emulated=false
    if ! boots_with_kvm; then
        echo "No kernel boots with KVM here, so the CPU is emulated."
        # On a busy machine, a second CPU would spend its time waiting for the first.
        accelerator=(-accel tcg -cpu Westmere -smp 1) is_emulated=true
    fi
}
