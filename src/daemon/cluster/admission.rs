//! Pre-flight checks that refuse a join which could never carry traffic, while the operator still sees the error.
//! Each side checks what it can see.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;
use vxmesh_controlplane::cluster::entry::{NodeBody, NodeId};
use vxmesh_controlplane::cluster::rpc::{ONE_FAMILY, RpcResponse, UNREACHED};
use vxmesh_datapath::core::hidden::is_hidden;

use super::causes;
use crate::daemon::shared::peer_query::UnderlayAnswer;

/// How long the member tries to connect to a newcomer: time for two SYNs, and far less than the newcomer waits.
const CALL_BACK_TIMEOUT: Duration = Duration::from_secs(3);

/// On the member `own`: fails if it cannot reach the address that a newcomer advertises, who connects from `source`.
pub(super) async fn check_newcomer(
    own: &NodeBody,
    (id, new): (&NodeId, &NodeBody),
    source: IpAddr,
) -> Result<(), String> {
    check_family(new.vtep, own.vtep)?;
    // A source address alone proves nothing: routed and multi-homed hosts connect from another one.
    if source == new.control.ip() || is_hidden(id, new.vtep) {
        return Ok(());
    }

    let error = match timeout(CALL_BACK_TIMEOUT, TcpStream::connect(new.control)).await {
        Ok(Ok(_stream)) => return Ok(()),
        Ok(Err(error)) => error,
        Err(_) => io::ErrorKind::TimedOut.into(),
    };
    Err(format!("{UNREACHED} {} ({error}): {}", new.vtep, causes::remedy(new, source)))
}

/// On the member `own`: fails if it cannot reach the address that an invited host advertises, which it has reached at
/// `called`.
pub(super) async fn check_invited(own: &NodeBody, new: (&NodeId, &NodeBody), called: IpAddr) -> Result<(), String> {
    let vtep = new.1.vtep;
    check_newcomer(own, new, called).await.map_err(|_| match vtep.is_ipv4() == own.vtep.is_ipv4() {
        true => format!(
            "it answers at {called}, but not at its advertised address {vtep}: restart its daemon with --advertise \
             {called}, and add --listen {vtep} if a cloud provider or a router forwards that address"
        ),
        false => {
            format!("it advertises {vtep}, but {ONE_FAMILY}: restart its daemon with a different --advertise address")
        }
    })
}

/// Fails if a newcomer's address and a member's are of different families.
pub(super) fn check_family(newcomer: IpAddr, member: IpAddr) -> Result<(), String> {
    if newcomer.is_ipv4() == member.is_ipv4() {
        return Ok(());
    }
    let family = if member.is_ipv4() { "IPv4" } else { "IPv6" };
    Err(format!(
        "this host advertises {newcomer} and the member advertises {member}, but {ONE_FAMILY}: restart this daemon \
         with an {family} address for --advertise"
    ))
}

/// On a hidden newcomer: what to do if its family is not the cluster's. It takes the family by which it calls, so only
/// a translator such as NAT64 lets it call a member of the other.
pub(super) fn no_common_family(needs_ipv4: bool) -> &'static str {
    match needs_ipv4 {
        true => {
            "the cluster uses IPv4, which this host does not have: on an IPv6-only network with NAT64, run a CLAT \
             (464XLAT) such as clatd, and join using the member's IPv4 address"
        }
        false => {
            "the cluster uses IPv6, which this host does not have: get IPv6 from your provider or through a tunnel"
        }
    }
}

/// On the newcomer: fails if the member at `at` has answered with another data port.
pub(super) fn check_data_port(own: u16, at: SocketAddr, answer: &RpcResponse) -> Result<(), String> {
    match UnderlayAnswer::of(answer) {
        Some(UnderlayAnswer { data_port, .. }) if data_port != own => Err(format!(
            "the member at {} uses data port {data_port}, but this host uses {own}, so their containers could not \
             reach each other: restart all daemons with the same --data-port",
            at.ip()
        )),
        _ => Ok(()),
    }
}
