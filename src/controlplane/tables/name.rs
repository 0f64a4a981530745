//! Validates names, and refuses those that containers or their engines reserve.

use super::Refusal;

/// Names of Docker's own networks, and names by which Docker refers to one.
const DOCKER_NETWORK_NAMES: [&str; 5] = ["host", "none", "bridge", "default", "ingress"];
/// The length of a DNS label (RFC 1035, section 2.3.4). It applies to a whole name, with its dots.
pub const MAX_NAME_LEN: usize = 63;

/// Refuses `localhost` as a name or an alias on a network.
pub(super) fn check_not_localhost(name: &str) -> Result<(), Refusal> {
    if !name.eq_ignore_ascii_case("localhost") {
        return Ok(());
    }
    Err(Refusal::Invalid(format!(
        "{name:?} cannot be used as a name on a network, because it always refers to the container itself: choose \
         another"
    )))
}

/// Refuses the names of Docker's own networks.
pub(super) fn check_not_dockers(network: &str) -> Result<(), Refusal> {
    if !DOCKER_NETWORK_NAMES.contains(&network) {
        return Ok(());
    }
    Err(Refusal::Invalid(format!(
        "{network:?} cannot be used as a network name, because Docker reserves it for a built-in network: choose \
         another"
    )))
}

/// Whether a name is valid, apart from its length.
pub(super) fn has_name_syntax(name: &str) -> bool {
    let first = name.bytes().next().is_some_and(|b| b.is_ascii_alphanumeric());
    first && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"_.-".contains(&b))
}

/// Checks the name of a network, endpoint or alias. DNS and URL paths can both carry a valid name.
pub fn check_name(what: &str, name: &str) -> Result<(), Refusal> {
    if has_name_syntax(name) && name.len() <= MAX_NAME_LEN {
        return Ok(());
    }
    Err(Refusal::Invalid(format!(
        "{name:?} is not a valid name for {what}: use 1 to 63 letters, digits, \"_\", \".\" and \"-\", beginning with \
         a letter or digit"
    )))
}

/// Checks a node's name as each member does before it takes the node's description.
pub fn check_node_name(name: &str) -> Result<(), Refusal> {
    if name.len() <= 253 && !name.contains(char::is_control) {
        return Ok(());
    }
    Err(Refusal::Invalid(format!(
        "{name:?} is not a valid host name: use a --name of at most 253 bytes, without newlines or other control \
         characters"
    )))
}

/// Checks an interface name as the kernel's `dev_valid_name` does (IFNAMSIZ is 16, with the NUL). Also refuses `%`,
/// since the kernel expands `%d` to a number.
pub fn check_ifname(name: &str) -> Result<(), Refusal> {
    let bytes = name.bytes().all(|b| b.is_ascii_graphic() && !b"/:%".contains(&b));
    if bytes && (1..=15).contains(&name.len()) && name != "." && name != ".." {
        return Ok(());
    }
    Err(Refusal::Invalid(format!(
        "{name:?} is not a valid interface name: use 1 to 15 letters, digits, \"_\", \".\" and \"-\""
    )))
}
