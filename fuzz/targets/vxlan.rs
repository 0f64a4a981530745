//! A datagram on the VXLAN port.
#![no_main]

use libfuzzer_sys::fuzz_target;
use vxmesh_fuzz::wire::pair_tag::{PairTag, probe_payload};
use vxmesh_fuzz::wire::vxlan::{Error, LEN, header, parse};

fuzz_target!(|input: &[u8]| {
    let mut datagram = input.to_vec();
    match parse(&mut datagram) {
        Ok((vni, frame)) => {
            assert!(input[0] & 8 != 0);
            assert_eq!(vni.get().to_be_bytes()[1..], input[4..7]);
            assert_eq!(*frame, input[LEN..]);
            // The same network and frame, as vxmesh would send them.
            let mut sent = [&header(vni), &input[LEN..]].concat();
            assert_eq!(parse(&mut sent).map(|(vni, _)| vni), Ok(vni));
            let rewritten = PairTag::read(input).map_or(header(vni), |tag| tag.header(vni));
            assert_eq!(rewritten[1..], input[1..LEN]);
        }
        Err(Error::Truncated) => assert!(input.len() < LEN),
        Err(Error::NoVni) => assert!(input[0] & 8 == 0),
    }
    assert_eq!(datagram, input);

    if let (Some(payload), Some(tag)) = (probe_payload(input), PairTag::read(input)) {
        assert_eq!(tag.probe(payload)[1..], input[1..]);
    }
});
