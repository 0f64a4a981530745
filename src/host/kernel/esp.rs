//! Probes for IPsec ESP (RFC 4303) with one XFRM netlink request.

use std::io::{self, Read, Write};
use std::time::Duration;

use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REQUEST};
use socket2::{Domain, Protocol, Socket, Type};

/// Lengths of `struct nlmsghdr` and `struct xfrm_usersa_info`, and offsets in the second.
const XFRM_NLMSGHDR_LEN: usize = 16;
const SA_INFO_LEN: usize = 224;
const SA_DADDR_OFFSET: usize = 56;
const SA_SPI_OFFSET: usize = 72;
const SA_PROTO_OFFSET: usize = 76;
const SA_SADDR_OFFSET: usize = 80;
const SA_FAMILY_OFFSET: usize = 212;

/// From linux/xfrm.h.
const XFRM_MSG_NEWSA: u16 = 0x10;
const XFRMA_ALG_AEAD: u16 = 18;

/// The cipher of Docker's encrypted networks. The key has 16 bytes, and 4 bytes of salt.
const ESP_CIPHER: &[u8] = b"rfc4106(gcm(aes))";
const ESP_KEY_LEN: usize = 20;
const ESP_ICV_BITS: u32 = 64;

/// Adds an ESP security association to the calling thread's namespace, as Docker does for encrypted networks.
pub(crate) fn add_state() -> io::Result<()> {
    let domain = Domain::from(libc::AF_NETLINK);
    let protocol = Protocol::from(libc::NETLINK_XFRM);
    let mut socket = Socket::new(domain, Type::RAW, Some(protocol))?;
    socket.set_read_timeout(Some(Duration::from_secs(5)))?;
    socket.write_all(&request())?;
    let mut answer = [0; 1024];
    let length = socket.read(&mut answer)?;
    // The answer is a `struct nlmsgerr`: a negative errno, or 0.
    let errno = answer[..length].get(XFRM_NLMSGHDR_LEN..).and_then(|error| error.first_chunk());
    match errno.map(|errno| i32::from_ne_bytes(*errno)) {
        Some(0) => Ok(()),
        Some(errno) => Err(io::Error::from_raw_os_error(-errno)),
        None => Err(io::Error::other("the kernel's response is too short")),
    }
}

/// The netlink request that adds an IPsec state for ESP: a header, a `struct xfrm_usersa_info`, and the cipher as an
/// attribute.
fn request() -> Vec<u8> {
    let mut state = [0; SA_INFO_LEN];
    state[SA_DADDR_OFFSET..][..4].copy_from_slice(&[192, 0, 2, 1]);
    state[SA_SADDR_OFFSET..][..4].copy_from_slice(&[192, 0, 2, 2]);
    state[SA_SPI_OFFSET..][..4].copy_from_slice(&256u32.to_be_bytes());
    state[SA_PROTO_OFFSET] = libc::IPPROTO_ESP as u8;
    state[SA_FAMILY_OFFSET..][..2].copy_from_slice(&(libc::AF_INET as u16).to_ne_bytes());

    let cipher = cipher();
    let flags = NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL;
    let mut request = Vec::new();
    request.extend(((XFRM_NLMSGHDR_LEN + SA_INFO_LEN + 4 + cipher.len()) as u32).to_ne_bytes());
    request.extend(XFRM_MSG_NEWSA.to_ne_bytes());
    request.extend(flags.to_ne_bytes());
    request.extend([0; 8]); // sequence number and port
    request.extend(state);

    request.extend((4 + cipher.len() as u16).to_ne_bytes());
    request.extend(XFRMA_ALG_AEAD.to_ne_bytes());
    request.extend(cipher);
    request
}

/// A `struct xfrm_algo_aead` with a key of zeros.
fn cipher() -> Vec<u8> {
    let mut cipher = ESP_CIPHER.to_vec();
    cipher.resize(64, 0);
    cipher.extend((ESP_KEY_LEN as u32 * 8).to_ne_bytes());
    cipher.extend(ESP_ICV_BITS.to_ne_bytes());
    cipher.extend([0; ESP_KEY_LEN]);
    cipher
}
