//! The options of a daemon, under the keys of its configuration file.

use std::collections::BTreeMap;

use clap::ValueEnum;
use serde_json::{Value, json};
use vxmesh_controlplane::compact::CollectBTree;
use vxmesh_datapath::core::uplink::UplinkMode;

use super::DaemonOptions;

/// The keys that SIGHUP applies.
const RELOADABLE_KEYS: [&str; 5] = ["allow-egress", "allow-privileged-ports", "dns", "log-level", "uplink"];

/// The keys that differ between two sets of options, by what applies them.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ChangedKeys {
    pub(crate) for_reload: Vec<String>,
    pub(crate) for_restart: Vec<String>,
}

impl DaemonOptions {
    pub(crate) fn changed_keys(&self, new: &DaemonOptions) -> ChangedKeys {
        let old = self.by_key();
        let changed = new.by_key().into_iter().filter(|(key, value)| old.get(key) != Some(value)).map(|(key, _)| key);
        let (for_reload, for_restart) = changed.partition(|key| RELOADABLE_KEYS.contains(&key.as_str()));
        ChangedKeys { for_reload, for_restart }
    }

    /// The daemon's settings as JSON values, under their keys in the configuration file, for reports and for finding
    /// what a reload changes. `null` stands for a setting that is unset or off. The cluster's join token is never
    /// included, only the path of its file.
    pub(crate) fn by_key(&self) -> BTreeMap<String, Value> {
        // Name each field, so that a new one cannot be forgotten here.
        let DaemonOptions {
            config_file: _,
            is_for_run: _,
            data_dir,
            socket,
            socket_group,
            user,
            name,
            advertise,
            listen,
            behind_nat,
            intermittent,
            data_port,
            gossip_port,
            offload,
            udp_gso,
            partial_checksums,
            big_tcp,
            workers,
            busy_poll,
            dns,
            cipher,
            trusted_underlay,
            allow_egress,
            allow_privileged_ports,
            docker,
            log_format,
            log_level,
            metrics,
            container_metrics,
            flow_log,
            remote_capture,
            relay_limit,
            uplink,
            fleet,
            forget_after,
        } = self;

        let settings = [
            // The daemon's process.
            ("data-dir", json!(data_dir.to_string_lossy())),
            ("socket", json!(socket.to_string_lossy())),
            ("socket-group", json!(socket_group)),
            ("user", json!(user)),
            // The node, as its peers see it.
            ("name", json!(name)),
            ("advertise", json!(advertise)),
            ("listen", json!(listen)),
            ("behind-nat", json!(behind_nat)),
            ("intermittent", json!(intermittent)),
            ("data-port", json!(data_port)),
            ("gossip-port", json!(gossip_port)),
            // The data plane, DNS and egress. `word` spells an enum's value as the command line does.
            ("offload", word(offload)),
            ("udp-gso", word(udp_gso)),
            ("partial-checksums", word(partial_checksums)),
            ("big-tcp", word(big_tcp)),
            ("workers", json!(workers)),
            ("busy-poll", json!(busy_poll)),
            ("dns", json!(dns)),
            ("cipher", word(cipher)),
            ("trusted-underlay", json!(trusted_underlay)),
            ("allow-egress", json!(allow_egress)),
            ("allow-privileged-ports", json!(allow_privileged_ports)),
            ("docker", json!(docker.as_ref().map(|socket| format!("unix://{}", socket.display())))),
            // Logs, metrics and captures.
            ("log-format", word(log_format)),
            ("log-level", word(log_level)),
            ("metrics", json!(metrics)),
            ("container-metrics", json!(container_metrics)),
            ("flow-log", json!(flow_log.as_ref().map(|file| file.to_string_lossy()))),
            ("remote-capture", word(remote_capture)),
            // Bandwidth.
            ("relay-limit", json!(relay_limit.to_string())),
            // `auto` is shown as `null`, which scripts may rely on.
            ("uplink", if *uplink == UplinkMode::Auto { Value::Null } else { json!(uplink.to_string()) }),
            // Membership. `fleet` says how the host joins a cluster by itself.
            ("join", json!(fleet.as_ref().map(|fleet| &fleet.join))),
            ("token-file", json!(fleet.as_ref().map(|fleet| fleet.token_file.to_string_lossy()))),
            ("forget-after", json!(forget_after.map(|time| humantime::format_duration(time).to_string()))),
        ];
        settings.into_iter().map(|(key, value)| (key.to_owned(), value)).into_map()
    }
}

fn word(value: &impl ValueEnum) -> Value {
    json!(value.to_possible_value().map(|value| value.get_name().to_owned()))
}

#[cfg(test)]
mod tests {
    use crate::host::config::DaemonSettings;

    #[test]
    fn the_options_read_back_as_a_configuration_file() {
        let options = |text: &str| toml::from_str::<DaemonSettings>(text).unwrap().resolve().unwrap();
        let given = options(
            "advertise = '192.0.2.7'\nlisten = 'eth1'\nuser = 'vxmesh'\nsocket-group = 'netdev'\n\
             cipher = 'aegis-256x2'\ndocker = 'unix:///d'\nmetrics = '[fd00::1]:9105'\n\
             flow-log = '/f'\njoin = ['a']\ntoken-file = '/t'\nforget-after = '36h'\nallow-egress = ['192.0.2.1']\n\
             dns = ['192.0.2.53']\nbig-tcp = 'off'\nlog-level = 'debug'\nremote-capture = 'all'\n\
             relay-limit = '1.5 Mbit'\nuplink = '18mbit'\nbusy-poll = false",
        );
        let written: String = given.by_key().iter().map(|(key, value)| format!("{key} = {value}\n")).collect();
        assert_eq!(options(&written), given);
    }
}
