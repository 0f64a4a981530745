//! Reports the rules in Docker's chain DOCKER-USER that miss a port which vxmesh opens: a service's, or a container's
//! if the rule cannot be copied.

use nix::unistd::geteuid;

use crate::daemon::endpoints::engine::PublishedSocket;
use crate::daemon::monitor::problem::{ActiveProblem, codes};
use crate::host::Error;
use crate::host::net::docker_user::table::{DOCKER_USER_CHAIN, FilterTable};
use crate::host::net::{docker_user, iptables};

/// How many rules or ports are named.
const MAX_FIREWALL_FINDINGS: usize = 5;

/// The tables whose DOCKER-USER has rules, each with whether it is that for IPv6. Runs iptables.
fn tables() -> Result<Vec<(bool, FilterTable)>, Error> {
    let mut tables = Vec::new();
    for is_ipv6 in [false, true] {
        if docker_user::has_rules(is_ipv6)? {
            tables.push((is_ipv6, docker_user::read_table(is_ipv6)?));
        }
    }
    Ok(tables)
}

/// For `install docker` and `doctor`: a sentence for each rule that closes something, whichever ports are open now.
pub(crate) fn notes() -> Vec<String> {
    let tables = match tables() {
        Ok(tables) => tables,
        // Only root may list rules.
        Err(_) if !geteuid().is_root() => return Vec::new(),
        Err(e) => return vec![codes::docker_user_unchecked(e).what],
    };

    let mut notes = Vec::new();
    for (is_ipv6, table) in &tables {
        for closing in table.closing_rules(None) {
            let ports = if closing.is_portable { "the ports of services" } else { "ports that vxmesh opens" };
            notes.push(format!(
                "the rule `{}` behind Docker's chain {DOCKER_USER_CHAIN} does not protect {ports}: for each port, run \
                 `{} {}`",
                closing.rule.text(),
                iptables::program(*is_ipv6),
                closing.rule.advice(None)
            ));
        }
    }
    notes.dedup();
    notes.truncate(MAX_FIREWALL_FINDINGS);
    notes
}

/// For `status`: a problem for each of these sockets that DOCKER-USER would close, and INPUT leaves open, or the
/// other way round. Blocks.
pub(crate) fn problems(open: &[PublishedSocket]) -> Vec<ActiveProblem> {
    let tables = match tables() {
        Ok(tables) => tables,
        Err(e) => return vec![codes::docker_user_unchecked(e)],
    };

    let reachable = open.iter().filter(|socket| !socket.port.at.ip().is_loopback());
    let problems = reachable.filter_map(|socket| {
        let (_, table) = tables.iter().find(|(is_ipv6, _)| *is_ipv6 == socket.port.at.is_ipv6())?;
        socket_problem(table, socket).or_else(|| exemption_problem(table, socket))
    });
    problems.take(MAX_FIREWALL_FINDINGS).collect()
}

fn socket_problem(table: &FilterTable, socket: &PublishedSocket) -> Option<ActiveProblem> {
    let port = docker_user::open_port(socket.port);
    // The job that keeps the copy reports its own failure.
    let missed = table.missed_rules(port).into_iter().find(|missed| !(socket.is_of_docker && missed.is_portable))?;

    let command = format!("{} {}", iptables::program(socket.port.at.is_ipv6()), missed.rule.advice(Some(port)));
    Some(codes::docker_user_missed(format!("{}/{}", port.published, port.protocol), missed.rule.text(), command))
}

fn exemption_problem(table: &FilterTable, socket: &PublishedSocket) -> Option<ActiveProblem> {
    let port = docker_user::open_port(socket.port);
    let rule = socket.is_of_docker.then(|| table.skipped_exemption(port))??;
    Some(codes::docker_user_exemption_missed(format!("{}/{}", port.published, port.protocol), rule.text()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::helper::protocol::DockerPort;

    /// The command that `status` advises for 8080:80/tcp.
    fn advice_for(is_of_docker: bool, rules: &[&str]) -> Option<String> {
        let text = format!("-A FORWARD -j DOCKER-USER\n{}", rules.join("\n"));
        let table = FilterTable::parse(&text, vec![("docker0".to_owned(), "172.17.0.0/16".parse().unwrap())]);
        let port = DockerPort { at: "0.0.0.0:8080".parse().unwrap(), udp: false, target: 80 };
        let problem = socket_problem(&table, &PublishedSocket { port, is_of_docker })?;
        Some(problem.what.rsplit('`').nth(1)?.replace("iptables -I INPUT -p tcp --dport 8080 ", ""))
    }

    /// The same for a service's port.
    fn advice(rules: &[&str]) -> Option<String> {
        advice_for(false, rules)
    }

    const STRANGERS: &str = "-A DOCKER-USER ! -s 192.0.2.0/24 -i eth0 -j DROP";
    const JUMP: &str = "-A INPUT -p tcp -m tcp --dport 8080 -j DOCKER-USER";

    #[test]
    fn a_rule_is_missed_until_input_jumps_to_it() {
        let original = "-A DOCKER-USER -p tcp -m conntrack --ctorigdstport 8000:8100 -j REJECT";
        let nested = "-A DOCKER-USER -j bans\n-A bans -s 198.51.100.7/32 -m comment --comment \"a -d b\" -j DROP";
        for rule in [STRANGERS, original, nested] {
            assert_eq!(advice(&[rule]).as_deref(), Some("-j DOCKER-USER"), "{rule}");
            assert_eq!(advice(&[rule, JUMP]), None, "{rule}");
            assert!(advice(&[rule, &JUMP.replace("8080", "8081")]).is_some(), "{rule}");
        }
    }

    #[test]
    fn a_rule_about_the_container_is_rewritten() {
        for matches in ["-p tcp -m tcp --dport 80", "-o docker_gwbridge", "-d 172.18.0.0/16"] {
            let rule = format!("-A DOCKER-USER ! -s 192.0.2.0/24 {matches} -j DROP");
            assert_eq!(advice(&[&rule, JUMP]).as_deref(), Some("! -s 192.0.2.0/24 -j DROP"), "{rule}");
            assert_eq!(advice(&[&rule, "-A INPUT ! -s 192.0.2.0/24 -p tcp -m tcp --dport 8080 -j DROP"]), None);
        }
    }

    #[test]
    fn the_port_of_a_container_is_a_problem_only_for_a_rule_that_cannot_be_copied() {
        assert_eq!(advice_for(true, &[STRANGERS]), None);

        let as_ufw_docker = "-N deny\n-A DOCKER-USER -d 172.16.0.0/12 -j deny\n-A deny -j DROP";
        let advised = advice_for(true, &[STRANGERS, as_ufw_docker]);
        assert_eq!(advised.as_deref(), Some("! -i lo ! -s ALLOWED_SUBNET -j DROP"));

        let followed = "-A INPUT ! -s 192.0.2.0/24 ! -i lo -p tcp -m tcp --dport 8080 -j DROP";
        let route_allow = "-A DOCKER-USER -j routes\n-A routes -p tcp -m tcp --dport 80 -j ACCEPT";
        for remedy in [followed, route_allow] {
            assert_eq!(advice_for(true, &[remedy, as_ufw_docker]), None, "{remedy}");
        }
    }

    #[test]
    fn rules_for_other_traffic_are_no_problem() {
        for rule in [
            "-j RETURN",
            "-i eth0 -j ACCEPT",
            "-p udp -j DROP",
            "-p tcp -m multiport --dports 22,5432 -j DROP",
            "-p tcp -m tcp ! --dport 80 -j DROP",
            "-i docker0 -j DROP",
            "-d 198.51.100.0/24 -j DROP",
            "-d 192.168.7.0/24 -j REJECT",
            "-s 172.17.0.0/16 -j REJECT",
            "-o eth0 -j REJECT",
        ] {
            assert_eq!(advice(&[&format!("-A DOCKER-USER {rule}")]), None, "{rule}");
        }
    }

    #[test]
    fn a_closed_input_chain_counts_unless_it_opens_the_port_to_all() {
        for closed in ["-P INPUT DROP", "-A INPUT -j REJECT --reject-with icmp-host-prohibited"] {
            let ufw = |rule: &str| advice(&[STRANGERS, "-A INPUT -j user", closed, rule]);
            assert_eq!(ufw("-A user -s 192.0.2.0/24 -p tcp -m tcp --dport 8080 -j ACCEPT"), None);
            assert!(ufw("-A user -p tcp -m tcp --dport 8080 -j ACCEPT").is_some());
        }
    }
}
