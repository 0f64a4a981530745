//! Sentences for people on stderr.

use std::io::Write;

use vxmesh_datapath::core::limits::abridge::abridge;

/// Escapes control characters, which could change what a terminal shows, as JSON does.
pub(crate) fn escape_control(text: &str) -> String {
    let mut visible = String::with_capacity(text.len());
    for c in text.chars() {
        match c.is_control() {
            true => visible += &format!("\\u{:04x}", u32::from(c)),
            false => visible.push(c),
        }
    }
    visible
}

/// Writes a failure to stderr.
pub(crate) fn print_error(failure: &str) {
    let sentence = abridge(failure).lines().map(escape_control).collect::<Vec<_>>().join("\n");
    // If stderr is closed, the sentence is lost.
    let _ = writeln!(anstream::stderr().lock(), "vxmesh: {sentence}");
}

/// Prints notes or warnings on stderr. They may quote what another host has sent.
pub(crate) fn report(kind: &str, sentences: &[String]) {
    for sentence in sentences {
        anstream::eprintln!("{kind}: {}", escape_control(sentence));
    }
}
