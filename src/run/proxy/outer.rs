//! The proxies that the environment names.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::bail;
use data_encoding::BASE64;
use vxmesh_datapath::core::policy::{HOST_WORD, Peer, Ports, Target};
use vxmesh_datapath::wire::http_proxy::Authority;

use crate::api::Action;
use crate::run::host_network::{is_internet, is_own_address};
use crate::run::rules::CommandRules;
use crate::run::target_list::{covers_domain, tcp_ports};

/// The fallbacks come last.
const PROXY_VARIABLES: [&str; 6] = ["https_proxy", "HTTPS_PROXY", "http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"];
const DEFAULT_PROXY_PORT: u16 = 80;

/// It has no `Debug`, because of the password.
pub(in crate::run) struct OuterProxy {
    pub(in crate::run) server: Authority,
    /// The variables that name it. Never empty.
    pub(in crate::run) variables: Vec<&'static str>,
    /// The value of `Proxy-Authorization`, if the URL has a password.
    pub(super) authorization: Option<String>,
    /// The user of a URL without a password, as it is written there.
    user: Option<String>,
    addresses: OnceLock<Vec<IpAddr>>,
    /// Whether its latest response was a 407. Before the first, whether the URL has only a user: git then gives up
    /// without a request if it finds no password.
    wants_password: AtomicBool,
}

impl OuterProxy {
    pub(in crate::run) fn of_environment() -> anyhow::Result<Vec<OuterProxy>> {
        OuterProxy::of_variables(&|name| Some(std::env::var_os(name)?.to_string_lossy().into_owned()))
    }

    fn of_variables(value_of: &dyn Fn(&str) -> Option<String>) -> anyhow::Result<Vec<OuterProxy>> {
        let mut proxies: Vec<OuterProxy> = Vec::new();
        for variable in PROXY_VARIABLES {
            let Some(url) = value_of(variable).filter(|url| !url.trim().is_empty()) else { continue };
            let proxy = match (OuterProxy::parse(variable, url.trim()), proxies.first_mut()) {
                (Ok(proxy), _) => proxy,
                // Desktop proxies export a SOCKS port as the fallback, beside their HTTP port.
                (Err(_), Some(first)) if variable.eq_ignore_ascii_case("all_proxy") => {
                    first.variables.push(variable);
                    continue;
                }
                (Err(error), _) => return Err(error),
            };

            let same = proxies.iter_mut().find(|known| {
                known.server == proxy.server && known.authorization == proxy.authorization && known.user == proxy.user
            });
            match same {
                Some(known) => known.variables.push(variable),
                None => proxies.push(proxy),
            }
        }
        Ok(proxies)
    }

    /// Parses the proxy's URL, `[http://][USER[:PASSWORD]@]HOST[:PORT]`, from the environment variable `variable`. No
    /// error quotes the URL, which may have a password.
    fn parse(variable: &'static str, url: &str) -> anyhow::Result<OuterProxy> {
        let (scheme, rest) = match url.split_once("://") {
            Some((scheme, rest)) if scheme.bytes().all(|byte| byte.is_ascii_alphanumeric()) => (scheme, rest),
            _ => ("http", url),
        };
        if !scheme.eq_ignore_ascii_case("http") {
            bail!(
                "${variable} is set to a {scheme}:// proxy, which vxmesh does not support: use an http:// proxy, or \
                 unset the variable"
            );
        }

        let (credentials, rest) = match rest.rsplit_once('@') {
            Some((credentials, rest)) => (Some(credentials), rest),
            None => (None, rest),
        };
        let Some(server) = Authority::parse(rest.trim_end_matches('/'), Some(DEFAULT_PROXY_PORT)) else {
            bail!(
                "${variable} is not a valid proxy URL: use the form http://[USER:PASSWORD@]HOST:PORT, or unset the \
                 variable"
            );
        };

        // Only a user with a password makes a Basic authorization.
        let (authorization, user) = match credentials {
            Some(credentials) if credentials.contains(':') => (Some(basic_authorization(credentials)), None),
            user => (None, user.map(str::to_owned)),
        };
        let wants_password = AtomicBool::new(user.is_some());
        Ok(OuterProxy {
            server,
            variables: vec![variable],
            authorization,
            user,
            addresses: OnceLock::new(),
            wants_password,
        })
    }

    /// The URL that leads the command to its own proxy at `address`. A user without a password stays in it, since that
    /// is what makes git ask its credential helper.
    pub(in crate::run) fn url_for_command(&self, address: SocketAddr) -> String {
        match &self.user {
            Some(user) => format!("http://{user}@{address}"),
            None => format!("http://{address}"),
        }
    }

    /// `is_challenge` says whether the response has the status 407.
    pub(super) fn record_response(&self, is_challenge: bool) {
        self.wants_password.store(is_challenge, Ordering::SeqCst);
    }

    /// git's credential store and apt's auth.conf keep a password under the proxy's name and port, but the command sees
    /// a proxy at its localhost.
    pub(in crate::run) fn password_advice(&self) -> Option<String> {
        if self.authorization.is_some() || !self.wants_password.load(Ordering::SeqCst) {
            return None;
        }
        let server = &self.server;
        Some(format!(
            "the command cannot find a stored password for the proxy {server}: if the proxy needs one, set ${} to \
             http://USER:PASSWORD@{server}",
            self.variables.join(" and $")
        ))
    }

    pub(super) fn connect(&self) -> io::Result<TcpStream> {
        let stream = TcpStream::connect((&*self.server.host, self.server.port))?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }

    /// Waits for the host's resolver at the first call. A proxy whose name does not resolve has none.
    fn addresses(&self) -> &[IpAddr] {
        self.addresses.get_or_init(|| {
            let found = (&*self.server.host, self.server.port).to_socket_addrs();
            found.into_iter().flatten().map(|address| address.ip()).collect()
        })
    }

    /// Whether a target has this proxy among its servers.
    pub(in crate::run) fn is_in(&self, target: &Target) -> bool {
        tcp_ports(target.ports).is_some_and(|ports| ports.contains(&self.server.port)) && self.is_among(&target.peer)
    }

    fn is_among(&self, peer: &Peer) -> bool {
        let mut outside = self.addresses_outside();
        match peer {
            Peer::Domain(_) | Peer::Subdomains(_) => covers_domain(peer, &self.server.host),
            Peer::DomainIn(domain, net) => self.is_among(domain) || outside.any(|ip| *net == ip.into()),
            Peer::Prefix(net) if net.addr().is_loopback() => self.is_on_host(),
            Peer::Prefix(net) => outside.any(|ip| net.contains(&ip)),
            Peer::Any => outside.next().is_some(),
            Peer::Internet => outside.any(is_internet),
            Peer::Private => outside.any(|ip| !is_internet(ip)),
            Peer::Host => self.is_on_host(),
            Peer::Name(name) => *name == self.server.host || (name == HOST_WORD && self.is_on_host()),
            Peer::Network(_) | Peer::Label(..) => false,
        }
    }

    /// A proxy at localhost may listen at all of the host's addresses.
    fn is_on_host(&self) -> bool {
        self.addresses().iter().any(|ip| ip.is_loopback() || is_own_address(*ip))
    }

    /// Resolves nothing before the first item.
    fn addresses_outside(&self) -> impl Iterator<Item = IpAddr> {
        std::iter::once(self).flat_map(OuterProxy::addresses).copied().filter(|ip| !ip.is_loopback())
    }

    /// Says so if the command can go around the rules by talking to this proxy itself.
    pub(in crate::run) fn warning(&self, rules: &CommandRules, host_ports: &BTreeSet<u16>) -> Option<String> {
        let everything = Target { peer: Peer::Any, ports: Ports::ALL };
        let mut allowed: Vec<&Target> = rules.targets(Action::Allow).collect();
        if allowed.is_empty() {
            allowed.push(&everything);
        }
        if allowed.contains(&&everything) && rules.targets(Action::Deny).next().is_none() {
            return None;
        }

        let Authority { port, .. } = self.server;
        let is_host_port = host_ports.contains(&port) && self.is_among(&Peer::Host);
        let is_reachable = is_host_port
            || (allowed.iter().any(|target| self.is_in(target))
                && !rules.targets(Action::Deny).any(|target| self.is_in(target)));
        if !is_reachable {
            return None;
        }
        Some(format!(
            "the command can reach the proxy {} directly, which gives it access to every site: remove the proxy from \
             the rules (vxmesh forwards allowed requests itself)",
            self.server
        ))
    }
}

/// RFC 7617. `credentials` are `USER:PASSWORD`, percent-encoded.
fn basic_authorization(credentials: &str) -> String {
    // These three mean something in a form, but not here.
    let as_form = credentials.replace('+', "%2B").replace('&', "%26").replace('=', "%3D");
    let decoded: String = form_urlencoded::parse(as_form.as_bytes()).map(|(text, _)| text).collect();
    format!("Basic {}", BASE64.encode(decoded.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn proxies(variables: &[(&str, &str)]) -> anyhow::Result<Vec<String>> {
        let value_of = |name: &str| variables.iter().find(|it| it.0 == name).map(|it| it.1.to_owned());
        let text = |proxy: &OuterProxy| {
            let encoded = proxy.authorization.as_deref().unwrap_or_default().trim_start_matches("Basic ");
            let credentials = String::from_utf8(BASE64.decode(encoded.as_bytes()).unwrap()).unwrap();
            format!("{} {credentials}@{}", proxy.variables.join(","), proxy.server)
        };
        Ok(OuterProxy::of_variables(&value_of)?.iter().map(text).collect())
    }

    #[test]
    fn each_variable_keeps_its_proxy_and_its_credentials() {
        let variables = [
            ("https_proxy", "HTTP://corp%5Cada:p%40ss+w&r=d@Proxy.corp:3128/"),
            ("HTTPS_PROXY", ""),
            ("http_proxy", "[::1]"),
            ("HTTP_PROXY", "http://[::1]:80"),
            ("all_proxy", "socks5://proxy.corp:1080"),
        ];
        let expected =
            ["https_proxy,all_proxy corp\\ada:p@ss+w&r=d@proxy.corp:3128", "http_proxy,HTTP_PROXY @[::1]:80"];
        assert_eq!(proxies(&variables).unwrap(), expected);
    }

    #[test]
    fn an_unusable_proxy_is_an_error_without_its_password() {
        for url in
            ["socks5h://a:secret@b:1", "https://a:secret@b", "a:secret@b:port", "a:secret://@", "http://b/secret.pac"]
        {
            let error = proxies(&[("ALL_PROXY", url)]).unwrap_err().to_string();
            assert!(error.starts_with("$ALL_PROXY ") && !error.contains("secret"), "{error}");
        }
    }
}
