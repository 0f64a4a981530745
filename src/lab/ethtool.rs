//! Sets an interface's offload features by name with the SIOCETHTOOL ioctl, as `ethtool -K` does.

use std::io;
use std::os::fd::AsRawFd;

use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};

use crate::host::sandbox::netns::Namespace;

// linux/ethtool.h
const ETHTOOL_GSTRINGS: u32 = 0x1b;
const ETHTOOL_GSSET_INFO: u32 = 0x37;
const ETHTOOL_SFEATURES: u32 = 0x3b;
const ETH_SS_FEATURES: u32 = 4;
const ETH_GSTRING_LEN: usize = 32;
/// 32-bit words in front of the strings, and of the feature blocks.
const GSTRINGS_HEADER: usize = 3;
const SFEATURES_HEADER: usize = 2;

/// Switches every feature of the interface whose name is in `names` on or off. Ignores names that
/// the kernel does not know, and features that the device cannot change.
pub fn set_features(namespace: &Namespace, ifname: &str, names: &[&str], on: bool) -> io::Result<()> {
    namespace.run_io(|| {
        let known = feature_names(ifname)?;
        // struct ethtool_set_features_block: a `valid` mask and a `requested` mask.
        let mut request = vec![0; SFEATURES_HEADER + known.len().div_ceil(32) * 2];
        request[0] = ETHTOOL_SFEATURES;
        request[1] = known.len().div_ceil(32) as u32;
        let wanted = known.iter().enumerate().filter(|(_, name)| names.contains(&name.as_str()));
        for (bit, _) in wanted {
            let block = SFEATURES_HEADER + bit / 32 * 2;
            let mask = 1 << (bit % 32);
            request[block] |= mask;
            request[block + 1] |= if on { mask } else { 0 };
        }
        ethtool(ifname, &mut request)
    })
}

/// The names of the kernel's features, in the order of their bits.
fn feature_names(ifname: &str) -> io::Result<Vec<String>> {
    // struct ethtool_sset_info: cmd, reserved, the 64-bit sset_mask, and room for one length.
    let mut info = [ETHTOOL_GSSET_INFO, 0, 0, 0, 0];
    let mask = (1u64 << ETH_SS_FEATURES).to_ne_bytes();
    info[2] = u32::from_ne_bytes([mask[0], mask[1], mask[2], mask[3]]);
    info[3] = u32::from_ne_bytes([mask[4], mask[5], mask[6], mask[7]]);
    ethtool(ifname, &mut info)?;
    let count = info[4] as usize;

    let mut strings = vec![0; GSTRINGS_HEADER + count * ETH_GSTRING_LEN / size_of::<u32>()];
    strings[..GSTRINGS_HEADER].copy_from_slice(&[ETHTOOL_GSTRINGS, ETH_SS_FEATURES, count as u32]);
    ethtool(ifname, &mut strings)?;
    let bytes: Vec<u8> = strings[GSTRINGS_HEADER..].iter().flat_map(|word| word.to_ne_bytes()).collect();
    Ok(bytes.chunks(ETH_GSTRING_LEN).map(text_before_nul).collect())
}

fn text_before_nul(raw: &[u8]) -> String {
    let end = raw.iter().position(|byte| *byte == 0).unwrap_or(raw.len());
    String::from_utf8_lossy(&raw[..end]).into_owned()
}

/// One ETHTOOL request about an interface of the calling thread's namespace.
/// `request` must have the layout, and the room for the answer, that its
/// command (the first word) asks for.
fn ethtool(ifname: &str, request: &mut [u32]) -> io::Result<()> {
    let socket = socket(AddressFamily::Inet, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None)?;
    // SAFETY: ifreq is integers and pointers for which 0 is a value.
    let mut ifreq: libc::ifreq = unsafe { std::mem::zeroed() };
    if ifname.len() >= ifreq.ifr_name.len() {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    for (to, from) in ifreq.ifr_name.iter_mut().zip(ifname.bytes()) {
        *to = from as libc::c_char;
    }
    ifreq.ifr_ifru.ifru_data = request.as_mut_ptr().cast();
    // SAFETY: `ifreq` has a terminated name and points to `request`, which
    // outlives the call; the kernel writes no more than the lengths in it say,
    // for which the callers above have made room.
    let done = unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &raw mut ifreq) };
    // A positive result holds ETHTOOL_F_* flags, for example that a feature cannot be changed.
    if done < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
