//! Runs the built program in real network namespaces, with real daemons, TAPs and foreign VTEPs,
//! and the containers' real TCP/IP.
//!
//! | module | tests |
//! | --- | --- |
//! | [`peers_kernel`] | a Linux `vxlan` device as the other VTEP |
//! | [`peers_ovs`] | Open vSwitch's userspace datapath as the other VTEP |
//! | [`two_hosts`] | two daemons: traffic, super-frames, fallbacks |
//! | [`big_tcp`] | TCP super-frames above 64 KiB to containers |
//! | [`bandwidth`] | the rates of containers |
//! | [`uplink`] | a full line to other hosts, and `--uplink` |
//! | [`jobs`] | background work that fails |
//! | [`integrity`] | streams over an underlay that damages, loses and reorders packets |
//! | [`router`] | the gateway: routing, ICMP errors, path MTU |
//! | [`separation`] | isolation, multicast |
//! | [`lifecycle`] | restart, kill -9, release, leaks |
//! | [`restarts`] | lasting connections over restarts, kill -9 and failed starts |
//! | [`fd_store`] | queries and frames that wait during a restart; restarts and upgrades under load |
//! | [`confined`] | `--user` and `--socket-group` |
//! | [`root_helper`] | a compromised daemon asks its root helper |
//! | [`reload`] | the configuration file, and SIGHUP |
//! | [`unopened`] | interfaces that a daemon cannot open at present |
//! | [`lost_state`] | hosts without their state, or with an older one |
//! | [`names`] | DNS in the containers, forwarding |
//! | [`names_hostile`] | floods, slow clients, false answers from upstream |
//! | [`resolv_conf`] | how programs in a container find the resolver |
//! | [`balance`] | traffic through virtual IPs |
//! | [`pauses`] | connections to hosts that do not answer for a while |
//! | [`reachability`] | backends on hosts that are up, but out of reach |
//! | [`grey_failures`] | closed TCP, stalls, a hanging disk and loss, by their symptoms |
//! | [`rolling`] | backends that come and go under load |
//! | [`services`] | services by name: on all hosts, in DNS, changed, refused |
//! | [`absence`] | hosts that stay away, and come back |
//! | [`allowed`] | addresses that move between containers |
//! | [`attach`] | places of interfaces, addresses, failed attaches |
//! | [`operator`] | what commands tell about running daemons |
//! | [`network_update`] | networks that change while containers run |
//! | [`detach`] | endpoints that are detached, from any host and several at once |
//! | [`followed`] | endpoints that come back when their container starts again |
//! | [`library`] | the Rust library's example program |
//! | [`refusals`] | bad command lines and bad API requests |
//! | [`api_bounds`] | many clients, unfinished bodies, long input |
//! | [`machines`] | virtual machines, with QEMU as their monitor |
//! | [`machines_old`] | virtual machines that leave long datagrams to their network card |
//! | [`gvisor`] | containers with a network stack in userspace |
//! | [`run`] | `vxmesh run` |
//! | [`run_advice`] | its refusals: `--log`, the summary, and what it advises |
//! | [`run_job`] | it guards a CI job: `--fail-on-refusal`, `--allow-file`, and files that the job removes |
//! | [`run_ports`] | its `--publish` and `--host-port` |
//! | [`run_proxy`] | it runs behind an HTTP proxy |
//! | [`run_sandbox`] | its unix sockets, system calls and signals; everyday commands |
//! | [`cni`] | the CNI plug-in of container engines |
//! | [`netavark`] | the netavark plug-in, as Podman 5 runs it |
//! | [`captured_member`] | an attacker has all keys of a member |
//! | [`cluster`] | hosts that join: shared state, refused joins |
//! | [`cluster_faults`] | the underlay cut, frames lost, daemons killed |
//! | [`cluster_members`] | hosts that move, leave, or are removed |
//! | [`identity`] | hosts that start with copies of one data directory |
//! | [`advertise`] | the address that a host advertises, and its MTU: chosen, awaited, followed |
//! | [`diagnosis`] | the causes that `status` and `cluster join` name for hosts that are out of reach |
//! | [`nat`] | hosts behind NAT routers |
//! | [`cluster_disk`] | a full disk, a damaged state file |
//! | [`problems`] | faults that `status` and the log name |
//! | [`losses`] | limits that cost traffic, in `status` and the metrics |
//! | [`sight`] | `top`, `flows`, `explain`, `capture` and the page |
//! | [`log`] | log lines about the cluster |
//! | [`slow_disk`] | a disk that hangs |
//! | [`slow_worker`] | commands beside a worker that stands still, and the watchdog |
//! | [`cluster_strangers`] | strangers on the control port |
//! | [`cluster_scale`] | many daemons on one machine |
//! | [`extensions`] | entries of a later version |
//! | [`fleet`] | hosts that become a cluster by their configuration files |
//! | [`encrypted`] | encrypted networks: secrecy on the underlay, forged frames |
//! | [`edges`] | egress and published ports |
//! | [`nat_compare`] | what programs observe behind vxmesh, and behind the kernel's NAT |
//! | [`busy_host`] | the priority of the threads that carry frames, and their wait for a core |
//! | [`remedies`] | what the troubleshooting page advises, on hosts in use |
//! | [`host_routes`] | the host's routes to containers: who may use them, and what they must not hide |
//! | [`ports`] | source ports that are used again, addresses that move |
//! | [`source_ports`] | the source ports of VXLAN beside published and reserved ports |
//! | [`kernels`] | kernels that lack or refuse features |
//! | [`edge_faults`] | the edge process dies, or stands still |
//! | [`edge_limits`] | too many connections, and hosts whose underlay has a low MTU |
//! | [`edge_process`] | connections between containers and the outside |
//! | [`edge_tcp`] | dead peers, lost addresses and source ports of those connections |
//! | [`edge_udp`] | UDP with the outside: source ports, marks, DF, bursts; descriptors of ports |
//! | [`policy`] | rules about who may talk to whom, and the ways around them |
//! | [`hostile_wire`] | bad datagrams from the underlay |
//! | [`hostile_member`] | members that send as others |
//! | [`hostile_container`] | bad frames from a container |
//! | [`neighbours`] | a container's delays while another tenant attacks |
//! | [`memory`] | the kernel's memory for containers |
//!
//! The lab is the crate [`support`]. A test that cannot run here says so with `need!`, and is counted as skipped.

#![allow(clippy::unwrap_used, reason = "what a test cannot have it should stop at")]

#[macro_use]
extern crate support;

mod absence;
mod advertise;
mod alerts;
mod allowed;
mod api_bounds;
mod apply;
mod attach;
mod balance;
mod bandwidth;
mod big_tcp;
mod busy_host;
mod captured_member;
mod clocks;
mod cluster;
mod cluster_disk;
mod cluster_faults;
mod cluster_members;
mod cluster_scale;
mod cluster_strangers;
mod cluster_tables;
mod cni;
mod confined;
mod detach;
mod diagnosis;
mod doctor;
mod edge_faults;
mod edge_limits;
mod edge_process;
mod edge_tcp;
mod edge_udp;
mod edges;
mod encrypted;
mod events;
mod extensions;
mod fd_store;
mod fleet;
mod followed;
mod grey_failures;
mod gvisor;
mod host_routes;
mod hostile_container;
mod hostile_member;
mod hostile_wire;
mod identity;
mod integrity;
mod jobs;
mod kernels;
mod large_network;
mod library;
mod lifecycle;
mod log;
mod losses;
mod lost_state;
mod machines;
mod machines_old;
mod memory;
mod metrics;
mod names;
mod names_hostile;
mod nat;
mod nat_compare;
mod neighbours;
mod netavark;
mod network_update;
mod operator;
mod pauses;
mod peers_kernel;
mod peers_ovs;
mod policy;
mod policy_commands;
mod ports;
mod problems;
mod publish;
mod reachability;
mod refusals;
mod reload;
mod remedies;
mod report;
mod resolv_conf;
mod restarts;
mod rolling;
mod root_helper;
mod router;
mod run;
mod run_advice;
mod run_job;
mod run_ports;
mod run_proxy;
mod run_sandbox;
mod separation;
mod services;
mod sight;
mod slow_disk;
mod slow_worker;
mod source_ports;
mod stored_entries;
mod two_hosts;
mod unopened;
mod uplink;

support::ignore_without_root!();
