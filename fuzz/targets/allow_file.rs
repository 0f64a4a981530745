//! The file of `vxmesh run --allow-file`. What it gives reads back as itself, and a comment changes nothing.
#![no_main]

#[allow(dead_code)]
#[path = "../../src/run/target_list.rs"]
mod target_list;

use libfuzzer_sys::fuzz_target;
use target_list::lists_in_file;

fuzz_target!(|input: &[u8]| {
    let text = String::from_utf8_lossy(input);
    let Ok(lists) = lists_in_file(&text) else { return };

    let mut lines = lists.allowed.clone();
    lines.extend(lists.ignored.iter().map(|list| format!("ignore {list}")));
    assert_eq!(lists_in_file(&lines.join("\n")).as_ref(), Ok(&lists));
    assert_eq!(lists_in_file(&text.replace('\n', "#,any\n")), Ok(lists));
});
