//! The limit that every command checks first, before any work under the daemon's lock.

use super::Refusal;

/// The most items of a list in a request, except published ports. No record can have as many, so the checks that know
/// the exact limits follow.
const MAX_REQUEST_LIST_LEN: usize = 4096;

/// Checks the lists of a request, each given by what it has and by its length.
pub fn check_list_lengths<const N: usize>(lists: [(&str, usize); N]) -> Result<(), Refusal> {
    match lists.into_iter().find(|(_, len)| *len > MAX_REQUEST_LIST_LEN) {
        Some((what, len)) => Err(Refusal::Invalid(format!(
            "the request lists {len} {what}, but the maximum per request is {MAX_REQUEST_LIST_LEN}: split it into \
             several requests"
        ))),
        None => Ok(()),
    }
}
