//! Validates new endpoints: their names, addresses and MACs.

use std::net::IpAddr;
use std::time::SystemTime;

use ipnet::IpNet;
use vxmesh_datapath::wire::mac::Mac;

use crate::compact::OrderBy;
use crate::tables::endpoint::{MAX_ALLOWED_PREFIXES, single};
use crate::tables::name::{MAX_NAME_LEN, check_name, check_not_localhost, has_name_syntax};
use crate::tables::network::rfc3339;
use crate::tables::{EndpointLocation, EndpointRecord, Id, NetworkRecord, NewEndpoint, Refusal, Tables, listed};

/// The most aliases that an endpoint takes over from a container engine.
pub const MAX_ENGINE_ALIASES: usize = 32;

/// Why an endpoint lacks a name that its engine has for the container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MissingName {
    TooLong,
    TooManyAliases,
    /// Nothing keeps the endpoint from having it, so the engine's description has not been applied.
    Undescribed,
}

impl Tables {
    /// Validates a new endpoint of this host on `network`, and adds it to the tables. Chooses its name, MAC address and
    /// host ports where `new` has none. Its IP addresses must already be allocated.
    pub fn add_endpoint(
        &mut self,
        network: &Id,
        mut new: NewEndpoint,
        id: Id,
        now: SystemTime,
    ) -> Result<EndpointRecord, Refusal> {
        let Some(net) = self.networks.get(network) else {
            return Err(Refusal::NotFound(format!("there is no network {}", network.short())));
        };

        for alias in &new.aliases {
            let is_own_name = false;
            self.check_dns_name(net, alias, is_own_name)?;
        }
        let name = self.endpoint_name(net, &new, &id)?;
        self.settle_container_ports(new.container.as_deref(), &mut new.published)?;
        self.check_addresses(net, &new.ips)?;
        self.check_allowed(net, &new.allowed)?;

        // Put IPv4 first: the default MAC address is derived from the first address.
        let mut addresses = new.ips.clone();
        addresses.order_by_key(|ip| ip.is_ipv6());
        let mac = match new.mac {
            Some(mac) => self.check_mac(net, mac)?,
            None => self.derived_mac(net, &addresses, &id, &[]),
        };

        let endpoint = EndpointRecord {
            id,
            network: *network,
            name,
            mac,
            addresses,
            aliases: new.aliases,
            created: rfc3339(now),
            service: new.backing,
            default_route: false,
            container: new.container,
            published: new.published,
            allowed: new.allowed,
            holder: EndpointLocation::Here,
            silent: false,
            marks: Default::default(),
        };
        self.put_endpoint(endpoint.clone());
        Ok(endpoint)
    }

    /// Checks an endpoint's `own` name, or an alias. A service and an endpoint may share an alias.
    fn check_dns_name(&self, net: &NetworkRecord, name: &str, own: bool) -> Result<(), Refusal> {
        check_name(if own { "an endpoint" } else { "an alias" }, name)?;
        check_not_localhost(name)?;
        let mut services = self.services().filter(|s| s.is_on(&net.id));
        match services.find(|s| if own { s.excludes_endpoint_name(name) } else { s.is_called(name) }) {
            Some(service) => Err(Refusal::Conflict(format!(
                "the name {name} is already used by service {} on network {}: choose another name; even a backend \
                 (--service {}) needs its own name",
                service.name, net.name, service.name
            ))),
            None => Ok(()),
        }
    }

    /// The name of a new endpoint. One that the user has chosen must be valid and free.
    fn endpoint_name(&self, net: &NetworkRecord, new: &NewEndpoint, id: &Id) -> Result<String, Refusal> {
        let Some(name) = &new.name else { return Ok(self.generated_name(net, new, id)) };

        self.check_dns_name(net, name, true)?;
        if let Some(other) = self.namesake(net, name) {
            return Err(Refusal::Conflict(format!(
                "endpoint {} already exists on network {}: choose another name, or detach it first",
                other.name, net.name
            )));
        }
        Ok(name.clone())
    }

    /// The name of an endpoint whose user has chosen none: the proposed one, changed until it is valid and free.
    fn generated_name(&self, net: &NetworkRecord, new: &NewEndpoint, id: &Id) -> String {
        let name = sanitized_name(&new.proposed_name());
        if name.is_empty() {
            return id.short();
        }
        if self.is_usable_name(net, &name) {
            return name;
        }

        // A pod has an alias `name.namespace`, which tells it from pods of that name in other namespaces.
        for alias in &new.aliases {
            let is_qualified = alias.strip_prefix(&name).is_some_and(|rest| rest.starts_with('.'));
            if is_qualified && self.is_usable_name(net, alias) {
                return alias.clone();
            }
        }
        format!("{name}-{}", id.short())
    }

    fn is_usable_name(&self, net: &NetworkRecord, name: &str) -> bool {
        self.namesake(net, name).is_none() && self.check_dns_name(net, name, true).is_ok()
    }

    /// The endpoint with this name on a network, unless its host is silent.
    fn namesake(&self, net: &NetworkRecord, name: &str) -> Option<&EndpointRecord> {
        self.endpoints.named(net.id, name).into_iter().find(|endpoint| !endpoint.silent)
    }

    /// Gives an endpoint the names that its engine has for the container, as far as they are free.
    ///
    /// A name that another endpoint has becomes an alias, so it leads here once the other has given it up. The endpoint
    /// is then called by its short id, since the name from before a rename must not stay.
    pub fn with_engine_names(&self, mut endpoint: EndpointRecord, name: &str, aliases: &[String]) -> EndpointRecord {
        if endpoint.name != name {
            endpoint.name = endpoint.id.short();
        }
        let wanted = [&[name.to_owned()], aliases].concat();
        (endpoint.name, endpoint.aliases) = self.free_names(&endpoint, name, &wanted);
        endpoint
    }

    /// Returns the name and the aliases that an endpoint can have. If `name` is taken or invalid,
    /// the endpoint keeps its old name.
    pub(crate) fn free_names(
        &self,
        endpoint: &EndpointRecord,
        name: &str,
        aliases: &[String],
    ) -> (String, Vec<String>) {
        let old = endpoint.name.clone();
        let Some(net) = self.network_of(endpoint) else { return (old, Vec::new()) };

        let is_free = self.endpoints.named(net.id, name).iter().all(|other| other.silent || other.id == endpoint.id);
        let is_usable = is_free && self.check_dns_name(net, name, true).is_ok();
        let name = if is_usable { name.to_owned() } else { old };

        let mut usable_aliases: Vec<String> = Vec::new();
        for alias in aliases.iter().filter(|alias| **alias != name) {
            let is_wanted = usable_aliases.len() < MAX_ENGINE_ALIASES && !usable_aliases.contains(alias);
            if is_wanted && self.check_dns_name(net, alias, false).is_ok() {
                usable_aliases.push(alias.clone());
            }
        }
        (name, usable_aliases)
    }

    /// Why an endpoint lacks `name`, which its engine has for the container. `None` if it has the name, or has lost
    /// nothing: a service answers in its place, or the name is invalid whatever its length.
    pub fn missing_name(&self, endpoint: &EndpointRecord, name: &str) -> Option<MissingName> {
        if endpoint.name == name || endpoint.aliases.iter().any(|alias| alias.eq_ignore_ascii_case(name)) {
            return None;
        }
        if name.len() > MAX_NAME_LEN && has_name_syntax(name) {
            return Some(MissingName::TooLong);
        }

        self.check_dns_name(self.network_of(endpoint)?, name, false).ok()?;
        let is_full = endpoint.aliases.len() >= MAX_ENGINE_ALIASES;
        Some(if is_full { MissingName::TooManyAliases } else { MissingName::Undescribed })
    }

    /// Checks that an endpoint may have these addresses.
    pub(crate) fn check_addresses(&self, net: &NetworkRecord, ips: &[IpAddr]) -> Result<(), Refusal> {
        for (index, ip) in ips.iter().enumerate() {
            self.check_address(net, &ips[..index], *ip)?;
        }
        Ok(())
    }

    /// Checks that a new endpoint may have the address `ip`: it lies in a subnet of `net`, and is neither reserved nor
    /// taken. `before` are the endpoint's earlier addresses, none of which may be in the same subnet.
    fn check_address(&self, net: &NetworkRecord, before: &[IpAddr], ip: IpAddr) -> Result<(), Refusal> {
        let Some(pool) = net.pool_of(ip) else {
            return Err(Refusal::Invalid(format!(
                "address {ip} is outside the subnets of network {} ({})",
                net.name,
                listed(net.pools.iter().map(|p| p.net.to_string()))
            )));
        };
        if let Some(what) = pool.reserved(ip) {
            return Err(Refusal::Invalid(format!(
                "address {ip} is {what} ({}): choose another, or leave it out",
                pool.net
            )));
        }
        if let Some(other) = before.iter().find(|b| pool.net.contains(*b)) {
            return Err(Refusal::Invalid(format!(
                "addresses {other} and {ip} are in the same subnet ({}): an endpoint can only have one address per \
                 subnet",
                pool.net
            )));
        }

        // The entry of a virtual IP may come before that of its service, and the address is taken even then.
        let is_vip = self.vips.iter().any(|((network, _), vips)| *network == net.id && vips.contains(&ip));
        let holder = match self.address_holder(net, ip) {
            None if is_vip => Some("a service".to_owned()),
            holder => holder,
        };
        if let Some(holder) = holder {
            return Err(Refusal::Conflict(format!(
                "address {ip} is taken by {holder}: choose another, or leave it out"
            )));
        }
        Ok(())
    }

    fn check_mac(&self, net: &NetworkRecord, mac: Mac) -> Result<Mac, Refusal> {
        if !mac.is_unicast() {
            let what = if mac.is_multicast() { "a multicast address" } else { "all zero" };
            return Err(Refusal::Invalid(format!(
                "MAC {mac} is {what}: use one whose first byte is even, such as 02:42:0a:00:00:02"
            )));
        }
        match self.mac_holder(net, mac) {
            Some(holder) => Err(Refusal::Conflict(format!(
                "MAC {mac} is taken by {holder} of network {}: choose another, or leave it out",
                net.name
            ))),
            None => Ok(mac),
        }
    }

    fn mac_holder(&self, net: &NetworkRecord, mac: Mac) -> Option<String> {
        if mac == net.router_mac() {
            return Some("the router".to_owned());
        }
        let holder = self.endpoints_of(&net.id).find(|e| e.mac == mac)?;
        Some(format!("endpoint {}", holder.name))
    }

    /// Returns Docker's MAC for the first address. If another endpoint has this MAC, or it is `reserved` for one, four
    /// bytes of the id replace the address.
    pub fn derived_mac(&self, net: &NetworkRecord, addresses: &[IpAddr], id: &Id, reserved: &[Mac]) -> Mac {
        let digits = id.to_string();
        let from_id = (0..=56).filter_map(|start| {
            let word = u32::from_str_radix(digits.get(start..start + 8)?, 16).ok()?;
            Some(Mac::for_ip(IpAddr::from(word.to_be_bytes())))
        });
        let mut candidates = addresses.first().map(|ip| Mac::for_ip(*ip)).into_iter().chain(from_id);
        let free = candidates.find(|mac| !reserved.contains(mac) && self.mac_holder(net, *mac).is_none());
        free.unwrap_or(Mac([0x02, 0x42, 0, 0, 0, 2]))
    }

    /// Checks the addresses that a new endpoint may use besides its own.
    fn check_allowed(&self, net: &NetworkRecord, allowed: &[IpNet]) -> Result<(), Refusal> {
        if allowed.len() > MAX_ALLOWED_PREFIXES {
            return Err(Refusal::Invalid(format!(
                "an endpoint can have at most {MAX_ALLOWED_PREFIXES} allowed addresses: allow a prefix such as \
                 10.0.0.0/24 instead"
            )));
        }
        allowed.iter().try_for_each(|prefix| self.check_allowed_prefix(net, *prefix))
    }

    fn check_allowed_prefix(&self, net: &NetworkRecord, prefix: IpNet) -> Result<(), Refusal> {
        if prefix != prefix.trunc() {
            return Err(Refusal::Invalid(format!(
                "{prefix} has host bits set: use {} for the single address, or {} for the whole subnet",
                prefix.addr(),
                prefix.trunc()
            )));
        }
        let Some(ip) = single(prefix) else { return Ok(()) };
        let reserved = net.pool_of(ip).and_then(|pool| pool.reserved(ip));
        if let Some(what) = reserved {
            return Err(Refusal::Invalid(format!("address {ip} is {what}: it cannot be assigned to a container")));
        }
        let Some(holder) = self.address_holder(net, ip) else { return Ok(()) };
        Err(Refusal::Conflict(format!("address {ip} is assigned to {holder} and cannot be shared: choose another")))
    }

    /// The endpoint or the service that has an address. A service keeps its address when it leaves the network.
    fn address_holder(&self, net: &NetworkRecord, ip: IpAddr) -> Option<String> {
        if let Some(endpoint) = self.endpoint_at(&net.id, ip) {
            return Some(format!("endpoint {}", endpoint.name));
        }
        let service = self.services().find(|s| self.vips(&s.id, &net.id).any(|vip| *vip == ip))?;
        Some(format!("service {}", service.name))
    }
}

/// Replaces the characters that a name cannot have, begins it with a letter or digit, and cuts it to 50 characters.
fn sanitized_name(proposed: &str) -> String {
    proposed
        .chars()
        .map(|c| if c.is_ascii_alphanumeric() || "_.-".contains(c) { c } else { '-' })
        .skip_while(|c| !c.is_ascii_alphanumeric())
        .take(50)
        .collect()
}
