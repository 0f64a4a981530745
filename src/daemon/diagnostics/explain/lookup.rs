//! The `name` step: looks the name up as the container's programs do, and compares a failure with the cluster's DNS.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use vxmesh_controlplane::dns::stub::{StubConfig, in_hosts_file};
use vxmesh_controlplane::tables::listed;

use super::name::{self, UnresolvedTarget};
use super::source::TraceSource;
use super::steps::{StepFailed, StepKind, StepLog};
use crate::api::{Destination, StepResult};
use crate::daemon::Control;
use crate::host::dns::{DnsLookupError, RESOLVER_IP, ResolverFiles, StubLookup, look_up, look_up_inside};
use crate::host::error::Error;
use crate::host::thread_pools::blocking;

/// For the cluster's DNS, with its upstream resolvers.
const CLUSTER_LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// A container's files may lie on a file system that hangs.
const CONTAINER_LOOKUP_TIMEOUT: Duration = Duration::from_secs(7);

/// What the name of a destination stands for.
pub(super) enum Resolution {
    /// An answer of vxmesh's resolver, which is the only kind that rules for domains count.
    Answer(Vec<IpAddr>),
    /// As the user has written them, or from /etc/hosts or another resolver.
    Addresses(Vec<IpAddr>),
    /// The name has no address at present, but the tables know it.
    Unresolved(UnresolvedTarget),
}

/// A lookup in a container that has given no address.
struct FailedLookup {
    /// The container's resolvers.
    servers: Vec<IpAddr>,
    lookup: StubLookup,
}

/// Why a lookup in a container has given no address.
enum LookupFailure {
    FoundNothing(FailedLookup),
    CouldNotRun(Error),
}

enum ContainerLookup {
    HostsFile(Vec<IpAddr>),
    Dns(StubConfig, StubLookup),
    /// Asked at 127.0.0.11, because the container's files were not found.
    Assumed(StubLookup),
}

/// The `name` step of `explain`: looks the destination's name up as the source container would, and adds the result to
/// `steps`. If that gives no address, vxmesh's own resolver is asked for the name, to find out why.
pub(super) async fn resolve(
    control: &Arc<Control>,
    steps: &mut StepLog,
    source: &TraceSource,
    to: &Destination,
) -> Result<Resolution, StepFailed> {
    let container = &source.name;
    let name = to.host.as_str();
    check_resolver_is_reachable(control, steps, source)?;

    let failure = match look_up_in(control, source, name).await {
        Ok(ContainerLookup::HostsFile(addresses)) => {
            steps.ok(StepKind::Name, format!("{}, from /etc/hosts in {container}", name_is(name, &addresses)));
            return Ok(Resolution::Addresses(addresses));
        }
        Ok(ContainerLookup::Dns(_, lookup)) if !lookup.addresses.is_empty() => {
            report_answer(steps, container, name, &lookup);
            return Ok(match asks_vxmesh_first(source, lookup.server.as_slice()) {
                true => Resolution::Answer(lookup.addresses),
                false => Resolution::Addresses(lookup.addresses),
            });
        }
        // Without the container's resolv.conf, vxmesh's resolver was asked. The container may use another.
        Ok(ContainerLookup::Assumed(lookup)) if !lookup.addresses.is_empty() => {
            let caveat = format!("according to {RESOLVER_IP}, but no resolv.conf was found in {container}");
            steps.untried(StepKind::Name, format!("{} {caveat}", name_is(name, &lookup.addresses)));
            return Ok(Resolution::Answer(lookup.addresses));
        }

        Ok(ContainerLookup::Dns(config, lookup)) => {
            LookupFailure::FoundNothing(FailedLookup { servers: config.servers, lookup })
        }
        Ok(ContainerLookup::Assumed(lookup)) => {
            LookupFailure::FoundNothing(FailedLookup { servers: vec![RESOLVER_IP.into()], lookup })
        }
        Err(why) => LookupFailure::CouldNotRun(why),
    };
    compare_with_cluster_dns(control, steps, source, to, failure).await
}

/// Fails the `name` step for a container with a network stack in userspace, such as gVisor's, that is set to use the
/// resolver at 127.0.0.11. Such a stack cannot reach it.
fn check_resolver_is_reachable(control: &Control, steps: &mut StepLog, source: &TraceSource) -> Result<(), StepFailed> {
    let state = control.lock();
    let Some(Some(problem)) = state.userspace_stacks.get(&source.attachment.namespace) else { return Ok(()) };
    Err(steps.fail(StepKind::Name, format!("{} cannot reach its resolver", source.name), problem.what.clone()))
}

/// Finds out for `explain` why a container has no address for a name, by asking vxmesh's resolver directly. If that has
/// an address, the fault is in the container; otherwise it lies with the name.
///
/// Returns `Ok` if `explain` can go on to its next steps nevertheless, because it knows what the name stands for.
async fn compare_with_cluster_dns(
    control: &Arc<Control>,
    steps: &mut StepLog,
    source: &TraceSource,
    to: &Destination,
    in_container: LookupFailure,
) -> Result<Resolution, StepFailed> {
    let name = to.host.as_str();
    let cluster_error = match ask_cluster_dns(control, source, name).await {
        Ok(addresses) => return report_container_fault(control, steps, source, name, addresses, in_container),
        Err(error) => error,
    };

    // A failure of vxmesh's upstream resolvers is not the cause if the container asks other resolvers first.
    if matches!(cluster_error, DnsLookupError::UpstreamFailed)
        && let LookupFailure::FoundNothing(failed) = &in_container
        && !asks_vxmesh_first(source, &failed.servers)
    {
        return Err(blame_container_resolvers(steps, &source.name, name, &failed.servers));
    }

    // The cluster's records may know a name that has no address at present, as of a container whose host is down.
    let target = name::diagnose(steps, &control.lock().node, control.now(), source, to, cluster_error)?;
    Ok(Resolution::Unresolved(target))
}

/// Asks vxmesh's resolver directly, in the name of the container `source`.
async fn ask_cluster_dns(control: &Control, source: &TraceSource, name: &str) -> Result<Vec<IpAddr>, DnsLookupError> {
    let client = source.dns_client();
    let query = look_up(&control.dns.service, (&client, source.attachment.engine), name);
    timeout(CLUSTER_LOOKUP_TIMEOUT, query).await.unwrap_or(Err(DnsLookupError::UpstreamFailed))
}

/// Adds the `name` step for a name that has `addresses` at vxmesh's resolver, but none in the container. If the lookup
/// there could not even be run, nothing is known against the container, and `explain` goes on with these addresses.
fn report_container_fault(
    control: &Control,
    steps: &mut StepLog,
    source: &TraceSource,
    name: &str,
    addresses: Vec<IpAddr>,
    in_container: LookupFailure,
) -> Result<Resolution, StepFailed> {
    let container = &source.name;
    match in_container {
        LookupFailure::CouldNotRun(why) => {
            let caveat = format!("according to vxmesh's resolver, but {container} cannot be inspected: {why}");
            steps.untried(StepKind::Name, format!("{} {caveat}", name_is(name, &addresses)));
            Ok(Resolution::Answer(addresses))
        }
        LookupFailure::FoundNothing(failed) => {
            let problem = container_resolver_problem(control, source, &failed.servers, &failed.lookup);
            Err(steps.fail(StepKind::Name, format!("{container} cannot resolve {name}"), problem))
        }
    }
}

/// Fails the `name` step because the `servers` in the container's resolv.conf give no address.
fn blame_container_resolvers(steps: &mut StepLog, container: &str, name: &str, servers: &[IpAddr]) -> StepFailed {
    let servers = listed(servers.iter().map(IpAddr::to_string));
    let problem = format!("the resolvers in {container}'s resolv.conf ({servers}) return no address for {name}");
    steps.fail(
        StepKind::Name,
        format!("{name} has no address"),
        format!("{problem}: check the name and those resolvers"),
    )
}

fn name_is(name: &str, addresses: &[IpAddr]) -> String {
    format!("{name} is {}", listed(addresses.iter().map(IpAddr::to_string)))
}

/// Resolves a name as the container's libc does: by its /etc/hosts, and then by the resolvers in its resolv.conf. If
/// these files are not found, the lookup assumes vxmesh's resolver at 127.0.0.11.
async fn look_up_in(control: &Arc<Control>, source: &TraceSource, name: &str) -> Result<ContainerLookup, Error> {
    let control = control.clone();
    let attachment = source.attachment.clone();
    let name = name.to_owned();

    // Where the two files are depends on whether a container engine has mounted them. Podman's plug-in does not say
    // so in the attachment, but it gives the container's id.
    let has_container_id = source.interfaces.iter().any(|(endpoint, _)| endpoint.container.is_some());
    let is_of_engine = attachment.engine || attachment.origin.is_some() || has_container_id;

    let lookup = blocking(move || {
        let namespace = control.namespace_of(&attachment)?;
        let Some(files) = ResolverFiles::of(&attachment, is_of_engine) else {
            let assumed = StubConfig::parse(&format!("nameserver {RESOLVER_IP}"));
            let lookup = namespace.run(|| Ok(look_up_inside(&assumed, &name)))?;
            return Ok(ContainerLookup::Assumed(lookup));
        };

        let addresses = in_hosts_file(&files.hosts, &name);
        if !addresses.is_empty() {
            return Ok(ContainerLookup::HostsFile(addresses));
        }

        let config = StubConfig::parse(&files.resolv_conf);
        let lookup = namespace.run(|| Ok(look_up_inside(&config, &name)))?;
        Ok(ContainerLookup::Dns(config, lookup))
    });

    // The DNS lookup has a timeout of its own. Reading the container's files has none, and can hang.
    timeout(CONTAINER_LOOKUP_TIMEOUT, lookup).await.unwrap_or_else(|_| Err(Error::conflict("its files cannot be read")))
}

/// Adds the rows of a DNS lookup that has given addresses.
fn report_answer(steps: &mut StepLog, container: &str, name: &str, lookup: &StubLookup) {
    if lookup.is_truncated {
        steps.untried(StepKind::Name, "the name has more addresses than fit in a UDP response");
    }

    let mut found = name_is(name, &lookup.addresses);
    if let Some(server) = lookup.server.filter(|server| *server != RESOLVER_IP) {
        found += &format!(", according to {server} in resolv.conf");
    }

    let Some(silent) = lookup.silent.first() else { return steps.ok(StepKind::Name, found) };
    let problem = format!(
        "the resolver {silent} in {container}'s resolv.conf does not answer, so lookups take several seconds: remove \
         or fix it"
    );
    steps.add_here(StepKind::Name, StepResult::Impaired, found, Some(problem));
}

/// Whether the resolver that is asked first is vxmesh's.
fn asks_vxmesh_first(source: &TraceSource, servers: &[IpAddr]) -> bool {
    let mut pools = source.interfaces.iter().flat_map(|(_, network)| &network.pools);
    servers.first().is_some_and(|first| *first == RESOLVER_IP || pools.any(|pool| pool.gateway == *first))
}

/// The problem of a container that finds no address, although vxmesh's resolver has one.
fn container_resolver_problem(
    control: &Control,
    source: &TraceSource,
    servers: &[IpAddr],
    found: &StubLookup,
) -> String {
    let container = &source.name;
    let all = listed(servers.iter().map(IpAddr::to_string));
    if !asks_vxmesh_first(source, servers) {
        let does = if found.server.is_some() { "does not know the name" } else { "does not answer" };
        return format!("{container}'s resolv.conf lists {all}, which {does}: put `nameserver {RESOLVER_IP}` first");
    }
    match control.container_dns.failure(source.attachment.namespace) {
        Some(why) => why,
        None if found.server.is_some() => {
            format!("the resolver at {all} failed to resolve the name a moment ago, but resolves it now: try again")
        }
        None => format!(
            "the resolver at {all} is not receiving queries from {container}: check that lo is up in the container, \
             and check its firewall"
        ),
    }
}
