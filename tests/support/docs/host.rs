//! Two hosts with a cable between them, each a root shell that reads pasted commands.
//!
//! A host has its own namespaces for mounts, network, processes and its name. Files that a page may
//! leave are in memory. Everything ends with the shell.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use super::output::compare;
use super::page::{Block, Kind, Page};
use crate::daemons;
use crate::host::binary;

/// Printed after the output of each block.
const END: &str = "--- end of the block ---";

const RETRY_TIMEOUT: Duration = Duration::from_secs(90);

/// Makes everything private that a page may write to. A failed command ends the shell.
const SETUP: &str = r#"
exec 2>&1
trap 'echo "failed with status $?: $BASH_COMMAND"' ERR
set -eEo pipefail
mount -t tmpfs none /run
mkdir /run/etc
# Other tests make and remove files in /etc/netns meanwhile.
find /etc -mindepth 1 -maxdepth 1 ! -name netns -exec cp -a -t /run/etc {} +
mount --bind /run/etc /etc
for dir in /var/lib /var/log; do mount -t tmpfs none $dir; done
export HOME=/var/lib/home
mkdir $HOME
ip link set lo up
"#;

/// Lets pages manage the daemon as they do on a host with the package.
const SYSTEMCTL: &str = include_str!("systemctl.sh");

/// `host-a` and `host-b`.
pub struct Hosts {
    hosts: [Host; 2],
    /// The working directory of both shells, so files here are visible on both hosts.
    _directory: TempDir,
}

impl Hosts {
    pub fn new() -> Hosts {
        let directory = tempfile::tempdir().unwrap();
        let mut hosts = ["host-a", "host-b"].map(|name| Host::start(name, directory.path()));
        let [a, b] = hosts.each_ref().map(|host| host.shell.id().to_string());
        let mut cable = Command::new("nsenter");
        cable.args(["--target", &a, "--net", "ip", "link", "add", "eth0", "type", "veth"]);
        cable.args(["peer", "name", "eth0", "netns", &b]);
        assert!(cable.status().unwrap().success());
        for (host, [own, other]) in hosts.iter_mut().zip([[1, 2], [2, 1]]) {
            let address = format!("ip address add 192.0.2.{own}/24 dev eth0\nip link set eth0 up\n");
            host.run(&(address + &format!("ip route add default via 192.0.2.{other}\n"))).unwrap();
        }
        Hosts { hosts, _directory: directory }
    }

    /// Pastes the blocks of a page that `chosen` selects, and compares their output.
    pub fn follow(&mut self, page: &Page, chosen: impl Fn(&Block) -> bool) {
        let mut output = String::new();
        let mut blocks = page.blocks.iter().filter(|block| chosen(block)).peekable();
        while let Some(block) = blocks.next() {
            let done = match block.kind {
                Kind::Commands(host) => self.hosts[host].run(&block.text).map(|printed| output = printed),
                Kind::Retried | Kind::Failing(_) => {
                    let shown = blocks.next_if(|next| next.kind == Kind::Output);
                    let status = if let Kind::Failing(status) = block.kind { status } else { 0 };
                    self.hosts[0].retry(&block.text, status, shown.map_or("", |next| &next.text))
                }
                Kind::Output => {
                    compare(&block.text, &output).map_err(|why| format!("{why}\nof what was printed:\n{output}"))
                }
                Kind::Engine | Kind::NotRun => Ok(()),
            };
            done.unwrap_or_else(|why| panic!("{}:{}: {why}", page.name, block.line));
        }
    }

    /// Runs commands that are on no page.
    pub fn prepare(&mut self, host: usize, commands: &str) {
        self.hosts[host].run(&format!("{commands}\n")).unwrap_or_else(|why| panic!("{why}"));
    }

    /// Returns the new entries of [`Hosts::inventory`] since `before`.
    pub fn left(&mut self, before: &BTreeSet<String>) -> Vec<String> {
        self.inventory().difference(before).cloned().collect()
    }

    /// Returns the processes, interfaces, namespaces and files of `host-a`.
    pub fn inventory(&mut self) -> BTreeSet<String> {
        // Skips ended processes, because the first process of this host waits for its own children
        // only. `ps` ends before the next program starts, because `ps` would sometimes list that
        // program.
        let list = "processes=$(ps -A -o stat=,comm=)\n\
            awk '!/^Z/ { print $2 }' <<<\"$processes\" | sort | uniq -c\n\
            ip -brief link\nip netns\n\
            find /run /etc /var/lib /var/log -path /run/netns -prune -o -print\n";
        self.hosts[0].run(list).unwrap().lines().map(str::to_owned).collect()
    }
}

struct Host {
    shell: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Host {
    fn start(name: &str, directory: &Path) -> Host {
        let program = Path::new(binary()).parent().unwrap();
        let path = format!("{}:{}:/usr/sbin:/sbin", program.display(), std::env::var("PATH").unwrap());
        let mut shell = Command::new("unshare");
        shell.args(["--mount", "--net", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"]);
        // If a page hangs, the shell is killed, and the test fails.
        shell.args(["timeout", "--signal=KILL", "300", "bash", "--norc", "-s"]);
        shell.current_dir(directory).env("PATH", path).env_remove("VXMESH_SOCKET");
        let mut shell = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let input = shell.stdin.take().unwrap();
        let output = BufReader::new(shell.stdout.take().unwrap());
        let mut host = Host { shell, input, output };
        host.run(&format!("{SETUP}{SYSTEMCTL}hostname {name}\n")).unwrap();
        host
    }

    /// Pastes commands, and returns all output. The output is an error if a command fails.
    fn run(&mut self, commands: &str) -> Result<String, String> {
        // If the shell has ended, this write fails, and the output below shows why.
        let _ = writeln!(self.input, "{commands}echo '{END}'");
        let mut printed = String::new();
        for line in self.output.by_ref().lines().map_while(Result::ok) {
            // JSON output ends without a newline, so the marker follows on the same line.
            let (rest, ended) = line.strip_suffix(END).map_or((&*line, false), |rest| (rest, true));
            writeln!(printed, "{rest}").unwrap();
            if ended {
                daemons::record_running();
                return Ok(printed);
            }
        }
        Err(format!("the shell ended:\n{printed}"))
    }

    /// Repeats commands until they end with `status`, and print what is `shown`.
    fn retry(&mut self, commands: &str, status: u8, shown: &str) -> Result<(), String> {
        // A shell of their own, because a failure would end the host's.
        let script = format!(
            "status=0; bash -eo pipefail <<'BLOCK' || status=$?\n{commands}BLOCK\n\
             echo; echo exit status $status\n"
        );
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            let printed = self.run(&script)?;
            match compare(&format!("{shown}exit status {status}"), &printed) {
                Err(_) if Instant::now() < deadline => thread::sleep(Duration::from_millis(200)),
                done => {
                    return done.map_err(|why| format!("{why}\nof what was printed:\n{printed}"));
                }
            }
        }
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // All processes of the host end with the shell.
        let _ = self.shell.kill();
        let _ = self.shell.wait();
    }
}
