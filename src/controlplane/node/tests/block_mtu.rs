use super::*;

/// The MTUs of an encrypted network on three underlays. Stored networks and those with an engine's id may lack the mark
/// for whole blocks.
fn mtus(is_marked: bool, subnet: &str, mtu: Option<u16>) -> [u16; 3] {
    let mut host = start(1, Vec::new());
    let options = [("encrypted".to_owned(), String::new())].into();
    let subnets = vec![subnet.parse().unwrap()];
    let new = NewNetwork { name: "gold".into(), subnets, mtu, options, ..Default::default() };
    let seed = if is_marked { new.seed([9; 32]) } else { [9; 32] };
    let network = decide(&mut host, |host, now| host.create_network(now, &new, seed, CREATED, &[]));
    [1500, 9000, 1358].map(|mtu| {
        host.tables.set_underlay(LocalUnderlay { vtep: node(1).vtep, mtu });
        host.tables.mtu(&network)
    })
}

#[test]
fn an_encrypted_network_has_an_mtu_of_whole_blocks_if_its_id_has_the_mark() {
    assert_eq!(mtus(false, "10.1.0.0/24", None), [1424, 8924, 1282]);
    assert_eq!(mtus(true, "10.1.0.0/24", None), [1422, 8910, 1278]);
    assert_eq!(mtus(true, "fd01::/64", None), [1422, 8910, 1280]);
    assert_eq!(mtus(true, "10.1.0.0/24", Some(1424))[0], 1424);
}
