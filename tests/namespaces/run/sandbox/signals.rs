//! Each signal reaches the command once, and none ends its network.

use super::desktop::{Desktop, can_run};

/// Notes each SIGTERM in the file `got`. At SIGWINCH, it prints their number and becomes its arguments.
const COUNT: &str = "#!/usr/bin/python3 -IS
import os, signal, sys
awaited = {signal.SIGTERM, signal.SIGWINCH}
signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
open('ready', 'w').close()
count = 0
while signal.sigwait(awaited) == signal.SIGTERM:
    count += 1
    open('got', 'w').close()
print(count, flush=True)
os.execvp(sys.argv[1], sys.argv[1:])
";

/// `vxmesh run` is stopped until the command has taken its own signal, since two pending ones would merge. It passes
/// signals on in the order of their numbers, so a second SIGTERM would come before the SIGWINCH.
fn signal_and_count(desktop: &Desktop, send: &str, last_words: &str) -> String {
    desktop.install("count", COUNT);
    desktop.user(&format!(
        "setsid vxmesh run --allow good.test:80 -- count {last_words} &
        run=$!; await test -e ready
        kill -STOP $run; await grep -q stopped /proc/$run/status
        {send}
        await test -e got; kill -WINCH $run; kill -CONT $run; wait $run"
    ))
}

#[test]
fn a_signal_to_the_process_group_arrives_once() {
    need!(can_run(&[]));
    assert_eq!(signal_and_count(&Desktop::new(), "kill -TERM -$run", "true"), "1\n");
}

#[test]
fn the_network_outlasts_a_sigterm_to_all_processes() {
    need!(can_run(&["curl"]));
    let all = "tree() { echo $1; for child in $(cat /proc/$1/task/*/children); do tree $child; done; }
        kill -TERM $(tree $run)";
    assert_eq!(signal_and_count(&Desktop::new(), all, "curl -sS good.test"), "1\nhello\n");
}

#[test]
fn a_command_with_a_process_group_of_its_own_gets_the_signals_of_the_job() {
    need!(can_run(&[]));
    let desktop = Desktop::new();
    desktop.install("count", COUNT);

    let counted = desktop.user(
        "setsid vxmesh run --allow good.test -- setsid count true &
        await test -e ready; kill -TERM -$!; await test -e got; kill -WINCH $!; wait $!",
    );
    assert_eq!(counted, "1\n");
}
