//! Runs `vxmesh demo` as a user does. The demo must pass, leave nothing behind however it ends, and
//! say why it cannot run.
//!
//! Needs root and /dev/net/tun.

#![allow(clippy::unwrap_used)] // a helper's failed unwrap fails the test, as it should

use std::fs::{self, Permissions};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use support::{daemons, need, root, tool, wait_until};
use tempfile::TempDir;

support::ignore_without_root!();

fn demo(directory: &TempDir) -> Command {
    let mut demo = Command::new(env!("CARGO_BIN_EXE_vxmesh"));
    demo.arg("demo").env("TMPDIR", directory.path()).stdout(Stdio::piped());
    demo
}

/// Waits for a line of the demo that starts with `start`.
fn read_up_to(child: &mut Child, start: &str) {
    let out = BufReader::new(child.stdout.take().unwrap());
    let found = out.lines().map_while(Result::ok).any(|line| line.starts_with(start));
    assert!(found, "the demo ended before it printed a line that starts with {start:?}");
}

/// Waits until no process has the directory on its command line.
fn no_process_is_left(directory: &Path) {
    let mentions = |pid: &Path| {
        fs::read(pid.join("cmdline"))
            .is_ok_and(|line| String::from_utf8_lossy(&line).contains(directory.to_str().unwrap()))
    };
    wait_until("the demo's daemons end", || {
        !fs::read_dir("/proc").unwrap().any(|entry| mentions(&entry.unwrap().path()))
    });
}

fn links_of_web_ui(url: &str) -> Vec<vxmesh::api::Link> {
    let (address, token) = url.trim_start_matches("http://").split_once('/').unwrap();
    let mut stream = TcpStream::connect(address).unwrap();
    write!(stream, "GET /{token}state HTTP/1.0\r\n\r\n").unwrap();
    let answer = std::io::read_to_string(stream).unwrap();
    let mut state: serde_json::Value = serde_json::from_str(answer.split_once("\r\n\r\n").unwrap().1).unwrap();
    serde_json::from_value(state["traffic"]["links"].take()).unwrap_or_default()
}

fn is_empty(directory: &TempDir) -> bool {
    fs::read_dir(directory.path()).unwrap().next().is_none()
}

/// Only a path can be too long for a line.
fn assert_fits_80_columns(text: &str) {
    assert_eq!(text.lines().find(|line| line.chars().count() > 80 && !line.contains(" /")), None);
}

/// Checks the output without `--verbose`: one screen with each event of the story, and then the next command.
fn assert_is_the_story(text: &str) {
    assert!(text.lines().count() <= 60, "{text}");
    assert_fits_80_columns(text);
    assert_eq!(text.contains("This build is unoptimized"), cfg!(debug_assertions), "{text}");

    let mut rest = text;
    for event in [
        "3 hosts are up",
        "✓ orders finds db",
        "✓ all three servers answer",
        "web sees the customer's IP",
        "vxmesh policy allow mailer db:80 mail.example:80",
        "✓ mailer cannot connect to backup",
        "✓ mailer connects to mail.example",
        "vxmesh explain mailer backup:80",
        "policy   failed",
        "kill -9",
        "✓ the transfer completes",
        "in the web UI:",
    ] {
        rest = rest.split_once(event).unwrap_or_else(|| panic!("{event:?} in\n{text}")).1;
    }

    // The next command works as printed, although vxmesh is not installed.
    let next = rest.trim().trim_start_matches("sudo ");
    assert!(next.ends_with(" demo --keep"), "{text}");
    let typed = Command::new("sh").args(["-c", &format!("{next} --help")]).output().unwrap();
    assert!(typed.status.success(), "{next}: {typed:?}");
}

/// Compares the headings and the checks' names. Their results vary.
fn assert_has_the_excerpt_of_the_readme(text: &str) {
    let readme = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../README.md")).unwrap();
    let (_, rest) = readme.split_once("```plain\n").unwrap();
    let (excerpt, _) = rest.split_once("```").unwrap();

    for line in excerpt.lines() {
        let without_result = line.trim_start().split("  ").next().unwrap();
        assert!(text.contains(without_result), "{line:?} in\n{text}");
    }
}

#[test]
fn passes_and_leaves_nothing() {
    need!(root());
    daemons::record_root();
    let directory = TempDir::new().unwrap();
    let output = demo(&directory).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{text}");
    assert!(text.contains(" checks passed, 0 failed"), "{text}");
    assert_is_the_story(&text);
    assert_has_the_excerpt_of_the_readme(&text);
    assert!(!text.contains('\x1b'), "colours in a pipe");
    no_process_is_left(directory.path());
    assert!(is_empty(&directory));
}

/// Runs the demo on a terminal, and returns its output, without colours.
fn on_a_terminal(arguments: &str) -> String {
    let directory = TempDir::new().unwrap();
    let line = format!("'{}' demo {arguments}", env!("CARGO_BIN_EXE_vxmesh"));
    let mut script = Command::new("script");
    script.args(["--quiet", "--return", "--command", &line, "/dev/null"]);
    let output = script.env("TMPDIR", directory.path()).env("NO_COLOR", "1").output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{text}");
    text.replace("\r\n", "\n")
}

#[test]
fn a_terminal_gets_one_screen_and_the_next_command_unless_verbose() {
    need!(root());
    need!(tool("script"));
    daemons::record_root();
    let [short, full] = ["", "--verbose"].map(on_a_terminal);
    assert_is_the_story(&short);
    assert_fits_80_columns(&full);

    let passed = |text: &str| {
        text.split_once(" checks passed, 0 failed").unwrap().0.rsplit(' ').next().unwrap().parse::<usize>()
    };
    assert_eq!(passed(&short), passed(&full));
    assert_eq!(passed(&full), Ok(full.matches('✓').count() - 1), "{full}");
}

#[test]
fn a_signal_takes_everything_down() {
    need!(root());
    daemons::record_root();
    for signal in [Signal::SIGINT, Signal::SIGTERM] {
        let directory = TempDir::new().unwrap();
        let mut child = demo(&directory).spawn().unwrap();
        read_up_to(&mut child, "2. ");
        kill(Pid::from_raw(child.id() as i32), signal).unwrap();
        assert_eq!(child.wait().unwrap().code(), Some(130));
        no_process_is_left(directory.path());
        assert!(is_empty(&directory));
    }
}

#[test]
fn even_sigkill_leaves_no_process() {
    need!(root());
    daemons::record_root();
    let directory = TempDir::new().unwrap();
    let mut child = demo(&directory).spawn().unwrap();
    read_up_to(&mut child, "2. ");
    child.kill().unwrap();
    child.wait().unwrap();
    no_process_is_left(directory.path());
}

#[test]
fn keep_stays_with_traffic_and_a_web_ui_until_it_is_interrupted() {
    need!(root());
    daemons::record_root();
    let directory = TempDir::new().unwrap();
    let mut child = demo(&directory).arg("--keep").spawn().unwrap();
    let out = BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok);
    let lines: Vec<String> = out.take_while(|line| !line.starts_with("Press Ctrl-C")).collect();
    assert_fits_80_columns(&lines.join("\n"));
    let text = lines.join("\n").replace("\\\n", "");
    let command = text.lines().find(|line| line.ends_with(" ui")).unwrap_or_else(|| panic!("{text}"));
    let command = format!("exec {}", command.trim().trim_start_matches("sudo "));
    let mut ui = Command::new("sh").args(["-c", &command]).stdout(Stdio::piped()).spawn().unwrap();
    let url = BufReader::new(ui.stdout.take().unwrap()).lines().next().unwrap().unwrap();
    let ping = text.lines().find(|line| line.ends_with(" ping db")).unwrap_or_else(|| panic!("{text}"));
    let ping = format!("{} -c 1 -w 10", ping.trim().trim_start_matches("sudo "));
    let pinged = Command::new("sh").args(["-c", &ping]).output().unwrap();
    // No step of the demo has these calls.
    let wanted = [("mailer", "db"), ("db", "backup")];
    let start = Instant::now();
    let mut is_shown = false;
    while !is_shown && start.elapsed() < Duration::from_secs(30) {
        let links = links_of_web_ui(&url);
        is_shown = wanted.iter().all(|(from, to)| {
            links.iter().any(|it| it.source.name == *from && it.destination.name == *to && it.amounts.bytes() > 0)
        });
        thread::sleep(Duration::from_millis(100));
    }
    ui.kill().unwrap();
    ui.wait().unwrap();
    assert!(!is_empty(&directory));
    kill(Pid::from_raw(child.id() as i32), Signal::SIGINT).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(0));
    assert!(pinged.status.success(), "{ping}: {pinged:?}");
    assert!(is_shown, "the web UI lacks one of {wanted:?}");
    no_process_is_left(directory.path());
    assert!(is_empty(&directory));
}

/// Runs the demo as the user nobody, after `prepare` in a new mount namespace. Returns the error
/// message.
fn complaint(prepare: impl Fn() -> nix::Result<()> + Send + Sync + 'static) -> String {
    const NOBODY: u32 = 65534;
    let directory = TempDir::new().unwrap();
    fs::set_permissions(directory.path(), Permissions::from_mode(0o755)).unwrap();
    let program = directory.path().join("vxmesh");
    // A separate process copies the program. If this process wrote the file, a process that another
    // test is just starting could inherit the descriptor. A file that is open for writing cannot be
    // executed (ETXTBSY).
    let copied = Command::new("cp").arg(env!("CARGO_BIN_EXE_vxmesh")).arg(&program).status();
    assert!(copied.unwrap().success());
    let mut command = Command::new(program);
    command.arg("demo");
    // SAFETY: only system calls between fork and exec.
    unsafe {
        command.pre_exec(move || {
            unshare(CloneFlags::CLONE_NEWNS)?;
            let private = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
            mount(None::<&str>, "/", None::<&str>, private, None::<&str>)?;
            prepare()?;
            nix::unistd::setgid(NOBODY.into())?;
            Ok(nix::unistd::setuid(NOBODY.into())?)
        })
    };
    let output = command.output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(output.stdout.is_empty());
    String::from_utf8(output.stderr).unwrap()
}

#[test]
fn says_what_is_missing() {
    need!(root());
    let file = tempfile::NamedTempFile::new().unwrap(); // mode 0600
    let path = file.path().to_owned();
    let said = complaint(move || mount(Some(&path), "/dev/net/tun", None::<&str>, MsFlags::MS_BIND, None::<&str>));
    let start = "vxmesh: this user is not allowed to open /dev/net/tun: run this as root";
    assert!(said.starts_with(start), "{said}");

    let said = complaint(|| mount(Some("none"), "/dev/net", Some("tmpfs"), MsFlags::empty(), None::<&str>));
    assert!(said.starts_with("vxmesh: the TUN driver is missing: cannot open /dev/net/tun"), "{said}");
}
