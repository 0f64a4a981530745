//! How soon a change of rules holds on all hosts.

use std::time::Duration;

use vxmesh_datapath::core::policy::{Rule, Subject};

use support::sim::measure::seconds;
use support::sim::scenario::storm;
use support::sim::work::Command;
use support::sim::world::World;

const HOSTS: usize = 10;
const CHANGES: usize = 100;

#[test]
fn a_rule_holds_on_ten_hosts_within_three_tenths_of_a_second() {
    let mut world = World::new(HOSTS, 1);
    storm(&mut world).unwrap();
    world.command(0, Command::Create(None, None));
    world.run(Duration::from_secs(10));
    let subject = Subject::Network(world.some_network(0).unwrap());
    let (mut times, mut before) = (Vec::new(), Vec::new());
    for change in 0..CHANGES {
        let (pause, host) = (world.dice.millis(0, 300), world.dice.below(HOSTS));
        world.run(pause);
        let rules: Vec<Rule> = vec![format!("allow site-{change}.example").parse().unwrap()];
        world.change(host, |node, now| node.change_rules(now, &subject, &rules, &before)).unwrap();
        let holds = |world: &World| {
            world.hosts.iter().all(|host| host.node.as_ref().unwrap().tables.rules_of(&subject) == rules)
        };
        times.push(world.until(Duration::from_millis(10), Duration::from_secs(30), holds).unwrap());
        before = rules;
    }
    let [median, p99] = [50, 99].map(|percent| seconds(&times, percent));
    println!("a rule holds on all {HOSTS} hosts after {median:.2} s (median), {p99:.2} s (p99)");
    assert!(p99 <= 0.3, "{p99} s");
}
