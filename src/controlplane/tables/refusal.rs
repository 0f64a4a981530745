//! The error of a rejected command.

/// Why a change is refused: one sentence for the user.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The request is wrong in itself.
    #[error("{0}")]
    Invalid(String),
    /// The request conflicts with existing records.
    #[error("{0}")]
    Conflict(String),
    /// The request names an object that does not exist.
    #[error("{0}")]
    NotFound(String),
}

/// Lists names in a sentence: at most five, then the number of the others.
pub fn listed(names: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    let names: Vec<_> = names.into_iter().collect();
    let mut names: Vec<&str> = names.iter().map(AsRef::as_ref).collect();
    names.sort_unstable();
    match names.len() {
        0..=5 => names.join(", "),
        n => format!("{} and {} more", names[..5].join(", "), n - 5),
    }
}

/// A name or a path as one word of a command that the user may paste into a shell.
pub fn shell_word(word: &str) -> String {
    match word.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-:/=@+".contains(&b)) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}
