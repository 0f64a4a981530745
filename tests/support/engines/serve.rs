//! A client of `serve.c`. Its sockets are in the calling thread's namespace.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Protocol {
    Tcp,
    Udp,
}

impl Protocol {
    pub fn name(self) -> &'static str {
        match self {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
        }
    }
}

/// What `serve` answers.
pub struct Reply {
    /// The server's hostname.
    pub server: String,
    /// The client's address, as the server sees it.
    pub client: String,
}

pub fn ask(protocol: Protocol, server: SocketAddr, timeout: Duration) -> io::Result<Reply> {
    let mut bytes = Vec::new();
    match protocol {
        Protocol::Udp => bytes = exchange_datagrams(server, b"?", timeout)?,
        Protocol::Tcp => {
            let mut stream = TcpStream::connect_timeout(&server, timeout)?;
            stream.set_read_timeout(Some(timeout))?;
            stream.write_all(b"?")?;
            stream.read_to_end(&mut bytes)?;
        }
    }

    let text = String::from_utf8_lossy(&bytes);
    let words = text.lines().last().and_then(|line| line.split_once(' '));
    let (server, client) = words.ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok(Reply { server: server.to_owned(), client: client.to_owned() })
}

/// Sends one datagram, and returns the answer.
pub fn exchange_datagrams(server: SocketAddr, request: &[u8], timeout: Duration) -> io::Result<Vec<u8>> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.set_read_timeout(Some(timeout))?;
    socket.connect(server)?;
    socket.send(request)?;

    let mut response = [0; 512];
    let len = socket.recv(&mut response)?;
    Ok(response[..len].to_vec())
}
