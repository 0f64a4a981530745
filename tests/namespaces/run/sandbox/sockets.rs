//! The host's unix sockets are closed to the command.

use std::ptr;

use super::desktop::{Desktop, can_run};

#[test]
fn sockets_are_hidden_whatever_their_names_were_at_first() {
    need!(can_run(&[]));
    let desktop = Desktop::new();
    desktop.user(
        "mkdir ssh linked relative volume moved aliased alias
        serve ~/ssh/master.Xy12; mv ssh/master.Xy12 ssh/master
        serve ~/linked/first; ln linked/first linked/second
        (cd relative; serve ./s)
        serve ~/aliased/s
        serve ~/moved/s; serve ~/moved/mounted; mv moved agent; touch file
        serve ~/$'new\\nline'; ln -s $'new\\nline' newline",
    );
    // Containers of root, with a network namespace and on the host's.
    desktop.root(
        "mount --bind aliased alias; mount --bind agent/mounted file; umask 0
        unshare --mount --net sh -ec 'mount --bind volume /var/tmp; serve /var/tmp/own; cd /var/tmp; serve new; mv new s'
        mkdir volume/2; unshare --mount sh -ec 'mount --bind volume/2 /var/tmp; serve /var/tmp/shared'",
    );

    let sockets = "ssh/master linked/second relative/s alias/s file agent/s newline volume/{own,s,2/shared}";
    assert_eq!(desktop.user(&format!("reach {sockets}")), desktop.user(&format!("echo {sockets}")));
    let script = format!("SSH_AUTH_SOCK=~/agent/s vxmesh run --allow good.test -- reach {sockets}");
    assert_eq!(desktop.user(&script), "\n");
    assert_eq!(desktop.root(&script), "\n");

    let kept = desktop.user("vxmesh run --allow good.test --keep-socket aliased/s -- reach alias/s ssh/master");
    assert_eq!(kept, "alias/s\n");
}

#[test]
fn the_command_can_replace_the_socket_of_a_dead_server() {
    need!(can_run(&[]));
    let desktop = Desktop::new();

    // The renamed socket makes the search look at the whole directory.
    let reached = desktop.user(
        "serve ~/new; mv new live
        vxmesh run --allow good.test -- serve ~/dead
        vxmesh run --allow good.test -- sh -ec 'rm dead; serve ~/dead; reach dead live'",
    );
    assert_eq!(reached, "dead\n");
}

#[test]
fn a_mount_of_a_deleted_socket_does_not_stop_the_command() {
    need!(can_run(&[]));
    let desktop = Desktop::new();
    desktop.user("vxmesh run --allow good.test -- serve ~/dead; touch mounted");
    desktop.root("mount --bind dead mounted; rm dead");

    assert_eq!(desktop.user("vxmesh run --allow good.test -- echo ran"), "ran\n");
}

#[test]
fn the_socket_of_a_restarted_server_is_hidden_again_also_within_bubblewrap() {
    need!(can_run(&["bwrap"]));
    let desktop = Desktop::new();

    let reached = desktop.user(
        "mkdir engine; serve ~/engine/api; serve ~/a-stopped
        vxmesh run --allow good.test -- bwrap --dev-bind / / sh -ec 'touch started
            await test ! -e a-stopped; serve ~/a-stopped; touch replaced
            await test -e restarted; await test ! -S engine/api; reach engine/api a-stopped' &
        await test -e started; rm a-stopped
        await test -e replaced; rm -r engine; mkdir engine; serve ~/engine/api; touch restarted
        wait $!",
    );
    assert_eq!(reached, "a-stopped\n");
}

fn landlock_9() -> Result<(), String> {
    // SAFETY: with the flag LANDLOCK_CREATE_RULESET_VERSION, the call reads no memory.
    let abi = unsafe { libc::syscall(libc::SYS_landlock_create_ruleset, ptr::null::<u8>(), 0, 1) };
    if abi >= 9 { Ok(()) } else { Err("this kernel lacks Landlock 9".into()) }
}

#[test]
fn strict_sockets_leaves_only_the_kept_ones_and_the_commands_own() {
    need!(can_run(&[]).and_then(|()| landlock_9()));
    let desktop = Desktop::new();
    desktop.user("serve $XDG_RUNTIME_DIR/kept");

    // ln(1), unlike mv(1), does not fall back to a copy.
    let script = |option: &str| {
        format!(
            "cd $(mktemp -d); vxmesh run --allow good.test {option} --keep-socket /run/user/4711/kept -- sh -ec '
                mkdir sub; touch started; ln started sub/; serve own; await test -e served
                reach own later /run/user/4711/kept' &
            await test -e started; serve later; touch served; wait $!"
        )
    };
    assert_eq!(desktop.user(&script("")), "own later /run/user/4711/kept\n");
    assert_eq!(desktop.user(&script("--strict-sockets")), "own /run/user/4711/kept\n");
    assert_eq!(desktop.root(&script("--strict-sockets")), "own /run/user/4711/kept\n");
}

#[test]
fn without_landlock_strict_sockets_starts_nothing_and_sockets_are_hidden_as_ever() {
    need!(can_run(&["cc"]));
    let desktop = Desktop::new();
    desktop.install("without.c", include_str!("without.c"));
    desktop.user("cc -o without /mnt/without.c; serve ~/new; mv new live");
    let run = format!("./without {} vxmesh run --allow good.test", libc::SYS_landlock_create_ruleset);

    let refused = desktop.try_user(&format!("{run} --strict-sockets -- echo ran"));
    assert_eq!((refused.code, &*refused.out, refused.err.lines().count()), (Some(125), "", 1), "{refused:?}");
    assert!(refused.err.contains("needs Landlock 9"), "{refused:?}");

    assert_eq!(desktop.user(&format!("{run} -- reach live")), "\n");
}

#[test]
fn what_comes_back_from_run_brings_no_socket_along() {
    need!(can_run(&[]));
    let desktop = Desktop::new();

    let seen = desktop.user(
        "cd $XDG_RUNTIME_DIR; mkdir project bin tmp; touch secret tmp/secret; export TMPDIR=$PWD/tmp
        serve $PWD/bus; serve $PWD/project/s; serve $PWD/bin/s; PATH=$PWD/bin:$PATH
        cd project; vxmesh run --allow good.test -- sh -c 'reach s $PWD/s ../bin/s ../bus; ls ..; ls $TMPDIR'",
    );
    assert_eq!(seen, "\nbin\nproject\ntmp\n");
}

#[test]
fn only_a_failed_command_is_told_of_the_hidden_sockets_in_its_home_and_working_directory() {
    need!(can_run(&[]));
    let desktop = Desktop::new();
    desktop.user("mkdir /tmp/project; serve ~/agent; serve ~/kept; serve '/tmp/project/a;b'; serve /tmp/elsewhere");
    let run = "cd /tmp/project; vxmesh run --allow good.test --keep-socket ~/kept";

    assert_eq!(desktop.try_user(&format!("{run} true")).err, "");

    let failed = desktop.try_user(&format!("{run} false"));
    let advice: Vec<&str> = failed.err.lines().map(|line| line.split_once("add: ").unwrap().1).collect();
    assert_eq!(advice, ["--keep-socket /home/ada/agent", "--keep-socket '/tmp/project/a;b'"]);
    assert_eq!(failed.code, Some(1));
    assert_eq!(desktop.user(&format!("{run} {} reach ~/agent 'a;b'", advice.join(" "))), "/home/ada/agent a;b\n");
}
