//! The table's dimensions, and its cells.

use std::fmt;

/// How the rules come.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Source {
    /// The container's labels.
    Label,
    /// The `driver_opts` with which the container joins its network.
    DriverOpts,
    /// The network's `driver_opts`.
    NetworkOpts,
    /// A command for the running container.
    Container,
    /// A command for the vxmesh service of which it is a backend.
    Service,
    /// A command for its network.
    Network,
}

impl Source {
    const ALL: [Source; 6] =
        [Self::Label, Self::DriverOpts, Self::NetworkOpts, Self::Container, Self::Service, Self::Network];

    pub(super) fn is_command(self) -> bool {
        matches!(self, Self::Container | Self::Service | Self::Network)
    }

    pub(super) fn is_of_network(self) -> bool {
        matches!(self, Self::NetworkOpts | Self::Network)
    }
}

/// The container's other networks at its first start.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Others {
    /// None.
    Alone,
    /// `docker_gwbridge`.
    Gwbridge,
    /// The project's own bridge, whose name comes before that of the vxmesh network. Docker makes it the gateway.
    Before,
    /// The project's own bridge, whose name comes after that of the vxmesh network.
    After,
}

impl Others {
    const ALL: [Others; 4] = [Self::Alone, Self::Gwbridge, Self::Before, Self::After];
}

/// What follows when the rules are there.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Sequel {
    Nothing,
    /// `docker restart`.
    Restart,
    /// `network connect` to a further bridge, which becomes the gateway, and then `network disconnect` from it.
    Connect,
    /// `network disconnect` from the vxmesh network, and `network connect` to it again.
    Reconnect,
    /// `up` after an edit, which recreates the container.
    Edit,
    /// `down` and `up`.
    DownUp,
    /// A restart of vxmesh's daemon.
    Daemon,
    Reboot,
}

impl Sequel {
    const ALL: [Sequel; 8] = [
        Self::Nothing,
        Self::Restart,
        Self::Connect,
        Self::Reconnect,
        Self::Edit,
        Self::DownUp,
        Self::Daemon,
        Self::Reboot,
    ];

    pub(super) fn starts_container(self) -> bool {
        matches!(self, Self::Restart | Self::Edit | Self::DownUp | Self::Reboot)
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Cell {
    pub(super) source: Source,
    pub(super) others: Others,
    pub(super) sequel: Sequel,
}

/// The cell's name, such as `label-before-restart`.
impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{:?}-{:?}-{:?}", self.source, self.others, self.sequel).to_lowercase())
    }
}

impl Cell {
    /// The cells that match one of the comma-separated `patterns`, in the order of their sequels. A pattern has some
    /// words of a name, as in `label-reboot`, and an empty one matches all.
    pub(super) fn matching(patterns: &str) -> Vec<Cell> {
        let mut cells = Vec::new();
        for sequel in Sequel::ALL {
            for source in Source::ALL {
                cells.extend(Others::ALL.map(|others| Cell { source, others, sequel }));
            }
        }
        cells.retain(|cell| patterns.split(',').any(|pattern| cell.matches(pattern)));
        cells
    }

    fn matches(&self, pattern: &str) -> bool {
        let name = self.to_string();
        pattern.split_terminator('-').all(|wanted| name.split('-').any(|word| word == wanted))
    }

    /// Why the cell cannot exist, if so.
    pub(super) fn impossibility(&self, has_compose_1: bool) -> Option<&'static str> {
        match (self.source, self.others) {
            (Source::Label | Source::DriverOpts | Source::NetworkOpts, Others::Gwbridge) => {
                Some("a container that starts with rules does not get docker_gwbridge")
            }
            (Source::Service, Others::Gwbridge) => Some("a backend of a service does not get docker_gwbridge"),
            (Source::DriverOpts, _) if has_compose_1 => Some("Compose 1 has no driver_opts in a service's networks"),
            _ => None,
        }
    }
}
