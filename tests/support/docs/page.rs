//! The fenced blocks of a Markdown page.

use std::fs;
use std::path::Path;

/// The purpose of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Commands for the host of this number.
    Commands(usize),
    /// Commands for `host-a` that wait for something, such as a server's start. They are repeated
    /// until they succeed, with the expected output.
    Retried,
    /// The same for commands that show a failure, and end with this status.
    Failing(u8),
    /// Commands for a container engine or a virtual machine, or its configuration. A test in
    /// `tests/engines/` uses the block.
    Engine,
    /// Commands that a test cannot run.
    NotRun,
    /// Expected output of the previous commands.
    Output,
}

/// A fenced block.
#[derive(Debug)]
pub struct Block {
    pub kind: Kind,
    pub text: String,
    /// The number of the block's first line in the page.
    pub line: usize,
    /// The number of second-level headings above the block.
    pub section: usize,
}

/// A page with its blocks.
#[derive(Debug)]
pub struct Page {
    /// The path in the repository.
    pub name: String,
    pub blocks: Vec<Block>,
}

impl Page {
    /// Collects the code blocks of a Markdown page, for the tests of its examples. Panics if a block has an unknown
    /// fence, or is indented instead of fenced.
    pub fn read(root: &Path, name: &str) -> Page {
        let text = fs::read_to_string(root.join(name)).unwrap();
        let mut page = Page { name: name.to_owned(), blocks: Vec::new() };

        // `section` counts the `##` headings so far, and `open` is true inside a fenced block.
        let (mut section, mut open) = (0, false);
        for (number, line) in (1..).zip(text.lines()) {
            if open {
                open = line != "```";
                if open {
                    let block = page.blocks.last_mut().unwrap();
                    block.text += line;
                    block.text.push('\n');
                }
            } else if let Some(fence) = line.strip_prefix("```") {
                let kind = kind(fence).unwrap_or_else(|| panic!("{name}:{number}: unknown fence {fence:?}"));
                let text = String::new();
                page.blocks.push(Block { kind, text, line: number + 1, section });
                open = true;
            } else if !line.is_empty() {
                assert!(!line.starts_with("    "), "{name}:{number}: put the block into a fence");
                section += usize::from(line.starts_with("## "));
            }
        }

        assert!(!open, "{name}: the last fence is not closed");
        page
    }
}

fn kind(fence: &str) -> Option<Kind> {
    Some(match fence {
        "sh" => Kind::Commands(0),
        "sh host-b" => Kind::Commands(1),
        "sh retry" => Kind::Retried,
        "sh fails" => Kind::Failing(1),
        "sh fails 6" => Kind::Failing(6),
        "sh engine" | "ini engine" => Kind::Engine,
        "sh not-run" | "ini" | "json" | "plain" | "powershell" | "yaml" => Kind::NotRun,
        "text" => Kind::Output,
        _ => return None,
    })
}
