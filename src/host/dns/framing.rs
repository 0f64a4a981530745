//! What is read of a message without parsing it: its RCODE and, over TCP, the two bytes of length before it (RFC 1035,
//! section 4.2.2).

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The offset of RCODE's byte in the DNS header (RFC 1035, section 4.1.1).
const DNS_RCODE_OFFSET: usize = 3;
pub(super) const NO_ERROR_RCODE: u8 = 0;

pub(super) fn rcode(answer: &[u8]) -> Option<u8> {
    answer.get(DNS_RCODE_OFFSET).map(|byte| byte & 0xf)
}

/// Reads a message of at most `most` bytes, after its length.
pub(crate) async fn read_message(stream: &mut (impl AsyncRead + Unpin), max: usize) -> io::Result<Vec<u8>> {
    let length = usize::from(stream.read_u16().await?);
    if length > max {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut message = vec![0; length];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

/// Writes a message after its length, in one piece.
pub(crate) async fn write_message(stream: &mut (impl AsyncWrite + Unpin), message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
    stream.write_all(&[&length.to_be_bytes()[..], message].concat()).await
}
