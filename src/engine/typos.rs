//! Detects typos in the option keys that engines pass to a plug-in.
//!
//! Engines, other plug-ins and users put keys of their own beside vxmesh's, so an unknown key alone is no mistake.

/// The shortest prefix of a key that counts as an abbreviation, such as `allow` or `alias`.
const MIN_ABBREVIATION_LEN: usize = 5;

/// The known key that `key` was probably meant to be. `None` if `key` is known, or like none of them.
pub(super) fn meant<'a>(key: &str, known: &[&'a str]) -> Option<&'a str> {
    if known.contains(&key) {
        return None;
    }
    let key = letters(key);
    known.iter().copied().find(|known| {
        let known = letters(known);
        let is_prefix = key.len() >= MIN_ABBREVIATION_LEN && known.starts_with(&key);
        is_prefix || strsim::osa_distance(&key, &known) <= known.len() / 4
    })
}

/// Refuses the first misspelt key. `what` is the engine's word for a key.
pub(super) fn check<'a>(what: &str, keys: impl IntoIterator<Item = &'a String>, known: &[&str]) -> Result<(), String> {
    match keys.into_iter().find_map(|key| Some((key, meant(key, known)?))) {
        Some((key, meant)) => Err(sentence(what, key, meant)),
        None => Ok(()),
    }
}

pub(super) fn sentence(what: &str, key: &str, meant: &str) -> String {
    format!("vxmesh has no {what} {key:?}: use {meant:?}, or remove it")
}

/// A key without its case and punctuation.
pub(super) fn letters(key: &str) -> String {
    key.chars().filter(|c| c.is_alphanumeric()).flat_map(char::to_lowercase).collect()
}
