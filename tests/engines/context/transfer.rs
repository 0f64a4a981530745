//! Bytes that go into a container and back through `docker exec` in the context.

use std::io::{Read, Write};
use std::process::{Child, Stdio};
use std::thread;

use crate::beside_docker::CONTEXT;
use support::engines::Host;

/// Not 0, which is also the status of an `exec` that was cut.
const EXIT_STATUS: i32 = 7;

/// `cat` in the container `idle`.
pub(super) struct ExecTransfer(Child);

impl ExecTransfer {
    /// Returns once the first bytes are back.
    pub(super) fn start(host: &Host) -> ExecTransfer {
        let mut command = host.command("sh");
        command.args(["-c", &format!("exec {CONTEXT} exec --interactive idle sh -c 'cat; exit {EXIT_STATUS}'")]);
        let mut transfer = ExecTransfer(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
        transfer.send_during(1, || {});
        transfer
    }

    /// Sends random bytes, and compares what comes back. The second half is read only after `event`, so bytes are on
    /// their way all through it.
    pub(super) fn send_during(&mut self, megabytes: usize, event: impl FnOnce()) {
        let mut sent = vec![0; megabytes << 20];
        std::fs::File::open("/dev/urandom").unwrap().read_exact(&mut sent).unwrap();
        let mut received = vec![0; sent.len()];
        let mut input = self.0.stdin.take().unwrap();
        let writer = thread::spawn(move || input.write_all(&sent).map(|()| (input, sent)));

        let output = self.0.stdout.as_mut().unwrap();
        let (before, after) = received.split_at_mut(megabytes << 19);
        output.read_exact(before).unwrap();
        event();
        output.read_exact(after).unwrap();

        let (input, sent) = writer.join().unwrap().unwrap();
        self.0.stdin = Some(input);
        assert!(received == sent, "other bytes have come back");
    }

    /// Ends the input, and checks that the command ends by itself.
    pub(super) fn finish(mut self) {
        self.send_during(1, || {});
        let output = self.0.wait_with_output().unwrap();
        assert_eq!((output.status.code(), output.stdout.len()), (Some(EXIT_STATUS), 0));
    }
}
