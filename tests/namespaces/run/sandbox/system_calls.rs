//! The command cannot type into a terminal, or make a vsock.

use super::desktop::{Desktop, can_run};

fn desktop_with_program() -> Desktop {
    let desktop = Desktop::new();
    desktop.install("system_calls.c", include_str!("system_calls.c"));
    desktop.user("cc -no-pie -o system_calls /mnt/system_calls.c");
    desktop
}

#[test]
fn typing_and_vsock_are_refused() {
    need!(can_run(&["cc"]));
    let desktop = desktop_with_program();

    let script = "vxmesh run --allow good.test -- sh -c './system_calls; grep NoNewPrivs /proc/self/status'";
    let expected = "TIOCSTI: EPERM\nTIOCSTI with high bits: EPERM\nTIOCLINUX: EPERM\nTIOCGWINSZ: ok\n\
        AF_VSOCK: EPERM\nAF_INET: ok\nio_uring_setup: ENOSYS\nNoNewPrivs:\t0\n";
    assert_eq!(desktop.user(script), expected);
    assert_eq!(desktop.root(script), expected);
}

#[test]
#[cfg(target_arch = "x86_64")]
fn they_are_refused_to_32_bit_programs_too_and_socketcall_only_beside_vsock() {
    need!(can_run(&["cc"]));
    let desktop = desktop_with_program();
    if !desktop.try_user("./system_calls has-i386").ok() {
        return support::skip("this kernel runs no 32-bit programs");
    }

    desktop.install("without.c", include_str!("without.c"));
    desktop.user("cc -o without /mnt/without.c");
    let expect_socketcall = |wrapper: &str, result: &str| {
        let expected = format!(
            "x32 TIOCSTI: EPERM\nx32 AF_VSOCK: EPERM\nTIOCSTI: EPERM\nTIOCLINUX: EPERM\nTIOCGWINSZ: ok\n\
             AF_VSOCK: EPERM\nAF_INET: ok\nsocketcall: {result}\n"
        );
        assert_eq!(desktop.user(&format!("{wrapper} vxmesh run --allow good.test -- ./system_calls i386")), expected);
    };

    desktop.root("mount -t tmpfs none /sys/class/misc");
    let lacks_vsock = desktop.user("./system_calls").contains("AF_VSOCK: EAFNOSUPPORT");
    let without_vsock = if std::path::Path::new("/proc/modules").exists() { "ENOSYS" } else { "ok" };
    expect_socketcall("", if lacks_vsock { without_vsock } else { "ENOSYS" });
    expect_socketcall("./without vsock", without_vsock);

    // Now only a filter pretends that the kernel has none.
    desktop.root("mkdir /sys/class/misc/vsock");
    expect_socketcall("./without vsock", "ENOSYS");
}
