//! Tokens, sealed datagrams and the first messages of connections.

use vxmesh::core::cluster::entry::Secret;
use vxmesh::core::cluster::secret::envelope::{Opener, Sealer};
use vxmesh::core::cluster::secret::identity::Identity;
use vxmesh::core::cluster::secret::noise::Handshake;
use vxmesh::core::cluster::secret::ring::KeyRing;
use vxmesh::core::cluster::secret::token::{Tag, Token};

use super::Sample;
use super::entries::author;

fn token() -> Token {
    Token::new([7; 32], Tag(*b"mesh1"))
}

pub(super) fn samples() -> Vec<Sample> {
    let text = token().reveal().as_bytes().to_vec();
    let is_token = |text: &[u8]| {
        let read = Token::parse(std::str::from_utf8(text).unwrap()).unwrap();
        (read.tag(), read.psk()) == (token().tag(), token().psk())
    };

    let ring = || KeyRing::new(7, Secret([6; 32]));
    let sealed = Sealer::new(author().id(), [3; 16]).seal(&ring(), b"a datagram").unwrap();
    let opens = move |bytes: &[u8]| {
        let opened = Opener::default()
            .open(&ring(), &mut bytes.to_vec())
            .map(|(from, key, content)| (from, key) == (author().id(), 7) && content == b"a datagram");
        opened == Ok(true)
    };

    let (peer, seed) = (Identity::from_seed(&[2; 32]), [11; 32]);
    let to = peer.exchange_public();
    let member = Handshake::initiate_member(&author(), &to, token().tag(), &seed).write().unwrap();
    let accepts = |bytes: &[u8]| {
        let peer = Identity::from_seed(&[2; 32]);
        Handshake::respond_member(&peer, token().tag(), &[12; 32]).read(bytes).is_ok()
    };
    let join = Handshake::initiate_join(&author(), &token(), &seed).write().unwrap();
    let admits = |bytes: &[u8]| {
        let peer = Identity::from_seed(&[2; 32]);
        Handshake::respond_join(&peer, &token(), &[12; 32]).read(bytes).is_ok()
    };
    vec![
        Sample::new("token", text, is_token),
        Sample::new("datagram", sealed, opens),
        Sample::new("handshake of a member", member, accepts),
        Sample::new("handshake to join", join, admits),
    ]
}
