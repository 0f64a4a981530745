//! vxmesh and real container engines, on hosts made of namespaces: see [`support::engines`].
//!
//! | module | contents |
//! | --- | --- |
//! | [`user`] | a user without root on a host |
//! | [`load`] | a client that asks a server all the time |
//! | [`hosts`] | what a test may expect of a host |
//! | [`seeds`] | the seeds of the tests of Compose |
//! | [`swarm`] | Docker's Swarm, with the commands of a tutorial |
//! | [`manual`] | the commands of Docker's own pages |
//! | [`long`] | tests that only `tests/long` runs |
//! | [`plain`] | Docker without Swarm |
//! | [`backends`] | its containers with the label `vxmesh.service` |
//! | [`replies`] | the replies of a container on several networks |
//! | [`neighbours`] | what one container's label, rules or MAC do to the others on its network |
//! | [`readers`] | the read-only Docker API, with the containers of all hosts |
//! | [`drains`] | containers that take no new clients, and updates that lose no request |
//! | [`databases`] | a Compose service with state on two hosts |
//! | [`recreated`] | networks that are removed and created again |
//! | [`options`] | Docker's commands and options beside those of tutorials |
//! | [`beside_bridge`] | rules of a container that is also on one of Docker's bridges |
//! | [`beside_docker`] | dockerd's bridges, resolver, firewall and socket |
//! | [`same_as_bridge`] | Compose projects work the same when their shared network becomes vxmesh's |
//! | [`beside_swarm`] | subnets, ports and names that vxmesh shares with Swarm |
//! | [`bridge_diagnoses`] | `policy` and `explain` for containers on Docker's bridge |
//! | [`docker_user`] | the host's rules in DOCKER-USER, for containers off Docker's bridge |
//! | [`files`] | files that vxmesh has not made stay |
//! | [`firewalls`] | names beside Docker's resolver, with iptables and with nftables |
//! | [`without_netfilter`] | names in place of Docker's resolver, on a kernel without NAT |
//! | [`podman`] | Podman 4, by the CNI plug-in |
//! | [`policy`] | rules, rates and labels that are given through Docker and Podman |
//! | [`rules_hold`] | the table of where a rule comes from, which bridges its container has, and what follows |
//! | [`compose_rules`] | rules by command, and hooks, while Compose replaces containers and networks |
//! | [`policy_names`] | rules about names beside Docker's resolver |
//! | [`rival_names`] | a name that is both on a bridge of Docker and on a vxmesh network |
//! | [`ports`] | published ports and names beside an engine's other networks; Swarm's services |
//! | [`pages`] | the commands of the pages about engines and virtual machines |
//! | [`proxy`] | the socket on which `overlay` means vxmesh |
//! | [`way_in_and_out`] | networks from before the swarm, users of the context, services that have not moved |
//! | [`context`] | that socket beside dockerd's, while daemons come and go |
//! | [`run_inside`] | `vxmesh run` in a container |
//! | [`install`] | `vxmesh install docker`, and a plug-in whose daemon is away |

#![allow(clippy::unwrap_used, reason = "what a test cannot have it should stop at")]

#[macro_use]
extern crate support;

mod backends;
mod beside_bridge;
mod beside_docker;
mod beside_swarm;
mod bridge_diagnoses;
mod compose_rules;
mod containerd;
mod context;
mod databases;
mod docker_user;
mod drains;
mod files;
mod firewalls;
mod hosts;
mod install;
mod load;
mod long;
mod manual;
mod neighbours;
mod options;
mod pages;
mod plain;
mod podman;
mod policy;
mod policy_names;
mod ports;
mod proxy;
mod readers;
mod recreated;
mod replies;
mod rival_names;
mod rules_hold;
mod run_inside;
mod same_as_bridge;
mod seeds;
mod swarm;
mod user;
mod way_in_and_out;
mod without_netfilter;

support::ignore_without_root!();
