//! Everyday commands behave under `vxmesh run` as they do without it.

use std::path::Path;

use super::desktop::{Desktop, can_run};
use support::docs::page::Page;

/// An account from a directory service, /etc/hosts as in a pod, ssh's files as Fedora has them, and a project on a
/// removable disk.
const ADMINISTRATORS_SETUP: &str = r#"
sed -i /^ada:/d /etc/passwd /etc/group
printf 'passwd: files systemd\ngroup: files systemd\nhosts: files dns\n' >/etc/nsswitch.conf
directory-service
printf '127.0.0.1 localhost\n::1 localhost\n198.51.100.1 desktop.pod.test desktop\n' >/etc/hosts

rm -rf /etc/ssh; mkdir -p /etc/ssh/ssh_config.d /etc/policies
echo 'Include /etc/ssh/ssh_config.d/*.conf' >/etc/ssh/ssh_config
printf 'ServerAliveInterval 77\nInclude ../policies/link\n' >/etc/ssh/ssh_config.d/50-distribution.conf
echo 'ConnectTimeout 78' >/etc/policies/openssh; ln -s openssh /etc/policies/link
echo 'Port 79' >/etc/policies/home; install -d -m 700 -o 4711 .ssh; ln -s /etc/policies/home .ssh/config

mkdir -p /run/media/ada/disk; mount -t tmpfs -o uid=4711 none /run/media/ada/disk
"#;

/// A version manager, agents, a tmux server, and a proxy.
const USERS_SETUP: &str = r#"
mkdir -p versions/22/bin old $XDG_RUNTIME_DIR/{shells,bin,agents,tmp}
ln -s ~/versions/22 $XDG_RUNTIME_DIR/shells/1
for program in versions/22/bin/tool old/tool $XDG_RUNTIME_DIR/bin/shim; do
    printf '#!/bin/sh\necho %s\n' $program >$program; chmod +x $program
done

mkdir -m 700 .gnupg; gpgconf --launch gpg-agent
ssh-agent -a $XDG_RUNTIME_DIR/agents/1; ln -s 1 $XDG_RUNTIME_DIR/agents/current
tmux new-session -d cat
office-servers

git init --quiet /run/media/ada/disk/project; mkdir /run/media/ada/disk/project/src
"#;

const SESSION: &str = "
export PATH=$XDG_RUNTIME_DIR/shells/1/bin:$XDG_RUNTIME_DIR/bin:~/old:$PATH SSH_AUTH_SOCK=$XDG_RUNTIME_DIR/agents/current
export TMPDIR=$XDG_RUNTIME_DIR/tmp
cd /run/media/ada/disk/project/src";

/// Each with a part of what it prints, so that none fails in the same way on both sides.
const COMMANDS: &[(&str, &str)] = &[
    ("id", "uid=4711(ada) gid=4711(ada)"),
    ("echo ~ada; getent passwd root", "/home/ada\nroot:"),
    ("tool; shim", "versions/22/bin/tool\n/run/user/4711/bin/shim"),
    ("pwd -P; git rev-parse --show-toplevel", "/run/media/ada/disk/project\n"),
    ("echo line >>$PWD/../notes; tail -n 1 ../notes", "line"),
    ("stat -c '%a %U' $XDG_RUNTIME_DIR", "700 ada"),
    ("ssh -TG good.test | grep -E '^(user|port|serveraliveinterval|connecttimeout) '", "connecttimeout 78"),
    ("ssh-add -l", "no identities"),
    ("gpg-connect-agent --no-autostart 'getinfo pid' /bye", "\nOK"),
    ("tmux new-session -d -s job cat; tmux display-message -p -t job '#S'; tmux kill-session -t job", "job"),
    ("bwrap --ro-bind / / --dev /dev --proc /proc --unshare-all echo nested", "nested"),
    ("unshare --user --map-root-user id -u", "0"),
    ("grep -E '^Sig(Blk|Ign)' /proc/self/status; umask; ulimit -n", "SigBlk:\t0000000000000000"),
    ("yes | head -n 1; echo ${PIPESTATUS[0]}", "y\n141"),
    ("script -qec 'test -t 0 && stty size' /dev/null", "0 0"),
    ("python3 -c 'import multiprocessing as m; print(m.Pool(1).map(abs, [-1]))'", "[1]"),
    ("cd $(mktemp -d); serve s; reach s", "s"),
    ("env | grep -v -e ^_= -e ^SHLVL= -e ^FAKEROOTDONTTRYCHOWN= | sort", "HOME=/home/ada"),
    ("hostname; getent hosts localhost", "desktop"),
    ("dirname $(mktemp)", "/run/user/4711/tmp"),
    ("(($$ > 9)) && echo no early process id", "no early"),
    ("curl -s 127.0.0.1:9100; echo $?", "half\n56"),
    (
        "python3 -c 'from socket import *; name = gethostname(); server = create_server((name, 0)); \
         create_connection((name, server.getsockname()[1]))' && hostname -f",
        "desktop.pod.test",
    ),
    ("curl -sS db", "hello"),
    ("curl -sS good.test", "hello"),
];

/// Behind a proxy whose URL has a user, but no password.
const PROXIED_COMMANDS: &[(&str, &str)] = &[
    ("echo ${http_proxy%@*}", "http://ada"),
    ("fetch --proxy-anyauth far.test; fetch --proxy-anyauth --proxytunnel far.test", "proxied\nproxied"),
    ("fetch --proxy-anyauth --proxytunnel --proxy-header Answer:chunked far.test", "proxied"),
    ("fetch --request-target http://builder:word@far.test/ far.test", "proxied"),
    ("fetch far.test/abort; echo $?; fetch --proxytunnel far.test/abort; echo $?", "half\n56\nhalf\n56"),
];

/// `session` prepares the shell, and `run` is the command line of vxmesh.
fn assert_same_outside_and_inside(desktop: &Desktop, session: &str, run: &str, commands: &[(&str, &str)]) {
    for (command, part) in commands {
        desktop.install("everyday", command);
        let outside = desktop.try_user(&format!("{session}\nbash /mnt/everyday"));
        assert!(outside.out.contains(part), "{command}: {outside:?}");

        let inside = desktop.try_user(&format!("{session}\n{run} bash /mnt/everyday"));
        assert_eq!((inside.out, inside.err, inside.code), (outside.out, outside.err, outside.code), "{command}");
    }
}

#[test]
fn commands_with_their_own_password_pass_a_proxy_as_they_do_outside_but_only_to_allowed_sites() {
    need!(can_run(&["curl"]));
    let desktop = Desktop::new();
    desktop.install("office-servers", include_str!("office_servers.py"));
    desktop.install("fetch", "#!/bin/sh\nexec curl -s --proxy ${http_proxy#*@} --proxy-user ada:secret \"$@\"");
    desktop.user("office-servers");

    let session = "export http_proxy=http://ada@127.0.0.1:3128";
    let run = "vxmesh run --allow far.test:80 --log log --";
    assert_same_outside_and_inside(&desktop, session, run, PROXIED_COMMANDS);

    // The request after the 407 is for another site, and so is a URL whose user looks like the allowed one.
    desktop.install(
        "hostile",
        r#"exec 3<>/dev/tcp/127.0.0.1/${http_proxy##*:}
        printf 'CONNECT %s HTTP/1.1\r\n\r\n' far.test:80 other.test:81 >&3; grep -o 'HTTP/1.1 ...' <&3
        fetch --request-target http://far.test:secret@other.test/ far.test"#,
    );
    let said = desktop.user(&format!("{session}\n{run} bash /mnt/hostile"));
    assert_eq!(said, "HTTP/1.1 407\nHTTP/1.1 403\nvxmesh run: the rules do not allow other.test:80\n");
    let log = desktop.user("cat log");
    assert!(log.contains("other.test:81") && !log.contains("secret"), "{log}");
}

#[test]
fn everyday_commands_print_and_end_as_they_do_outside() {
    need!(can_run(&["ssh", "gpg-connect-agent", "tmux", "git", "bwrap", "script", "curl"]));
    let desktop = Desktop::new();
    if !desktop.root("ldconfig -p").contains("libnss_systemd") {
        return support::skip("libnss-systemd is not installed");
    }
    desktop.install("directory-service", include_str!("directory_service.py"));
    desktop.install("office-servers", include_str!("office_servers.py"));
    desktop.root(ADMINISTRATORS_SETUP);
    desktop.user(USERS_SETUP);

    let run = "vxmesh run --allow good.test:80,db:80 --host-port 9100 --keep-socket $SSH_AUTH_SOCK \
        --keep-socket $(gpgconf --list-dirs agent-socket) --";
    assert_same_outside_and_inside(&desktop, SESSION, run, COMMANDS);
    assert_eq!(desktop.user("cat /run/media/ada/disk/project/notes"), "line\nline\n");
}

#[test]
fn a_name_of_the_host_leads_there_only_if_a_rule_allows_it() {
    need!(can_run(&[]));
    let desktop = Desktop::new();
    desktop.root("echo '198.51.100.1 desktop.pod.test desktop' >/etc/hosts");

    for (target, hosts) in [
        ("any", "127.0.0.1 desktop.pod.test desktop\n"),
        ("desktop:8001", "198.51.100.1 desktop\n127.0.0.1 desktop.pod.test\n"),
        ("host:8001", "198.51.100.1 desktop.pod.test desktop\n"),
    ] {
        assert_eq!(desktop.user(&format!("vxmesh run --allow {target} -- cat /etc/hosts")), hosts);
    }
}

#[test]
fn parallel_runs_have_different_process_ids() {
    need!(can_run(&[]));
    let desktop = Desktop::new();

    let script = "(for job in 1 2; do vxmesh run --allow good.test -- sh -c 'echo $$' & done; wait) | sort -u | wc -l";
    assert_eq!(desktop.user(script), "2\n");
    assert_eq!(desktop.root(script), "2\n");
}

#[test]
fn the_manuals_bubblewrap_command_hides_the_keys_and_lets_only_the_project_be_written() {
    need!(can_run(&["bwrap", "curl"]));
    let page = Page::read(Path::new(support::ROOT), "docs/features/run.md");
    let block = page.blocks.iter().find(|block| block.text.contains("bwrap")).unwrap();
    let (sandbox, _) = block.text.rsplit_once(" -- ").unwrap();

    let desktop = Desktop::new();
    let script = format!(
        "export HOME=$(mktemp -d -p /var/tmp); cd; mkdir .ssh project; echo secret >.ssh/key; cd project
        {} -- sh -c 'umount ~/.ssh; cat ~/.ssh/key; touch ~/profile; curl -s good.test >fetched; touch /tmp/file'
        cat fetched; ls ~; ls /tmp",
        sandbox.replace("@pypi", "good.test:80")
    );
    assert_eq!(desktop.user(&script), "hello\nproject\n");
    assert_eq!(desktop.root(&script), "hello\nproject\n");
}

mod long {
    use super::*;

    /// Chromium refuses to start if it cannot set up its sandbox.
    #[test]
    #[ignore = "tests/long runs it"]
    fn chromium_loads_a_page_with_its_sandbox() {
        need!(can_run(&["chromium"]));
        let page = Desktop::new().user(
            "vxmesh run --allow good.test:80 -- chromium --headless --disable-gpu --disable-quic --no-first-run \
             --disable-background-networking --disable-component-update --disable-sync --disable-setuid-sandbox \
             --dump-dom http://good.test/",
        );
        assert!(page.contains("hello"), "{page}");
    }
}

#[test]
fn fakeroot_gives_a_file_to_root() {
    need!(can_run(&["fakeroot"]));
    let job = "fakeroot sh -ec 'touch tool; chown 0:7 tool; stat -c %u:%g tool'";
    assert_eq!(Desktop::new().user(&format!("vxmesh run --allow good.test -- {job}")), "0:7\n");
}
