//! A resolv.conf for each network, which names its gateway. Users mount it into containers that cannot reach
//! 127.0.0.11, such as gVisor's, whose loopback interface is their own.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::unistd::geteuid;

use super::resolv;
use crate::api::DEFAULT_SOCKET;
use crate::host::error::{Error, failed};
use crate::host::helper::{self, HelperRequest};

/// The gateways, by the network's name.
pub(crate) type NetworkGateways = BTreeMap<String, Vec<IpAddr>>;

#[derive(Debug)]
pub(crate) struct GatewayResolvConfs {
    directory: PathBuf,
    /// What the files were last made from, with the host's resolv.conf.
    written: Option<(NetworkGateways, String)>,
}

impl GatewayResolvConfs {
    pub(crate) fn new(socket: &Path) -> GatewayResolvConfs {
        GatewayResolvConfs { directory: GatewayResolvConfs::directory(socket), written: None }
    }

    /// /run/vxmesh/resolv. Daemons whose sockets share a directory each have their own.
    pub(crate) fn directory(socket: &Path) -> PathBuf {
        match socket.file_name() == Path::new(DEFAULT_SOCKET).file_name() {
            true => socket.with_file_name("resolv"),
            false => socket.with_extension("resolv"),
        }
    }

    /// Leaves the files of these networks, and no others. Blocks.
    pub(crate) fn sync(&mut self, networks: NetworkGateways) -> Result<(), Error> {
        let wanted = (networks, resolv::hosts_text());
        if self.written.as_ref() != Some(&wanted) {
            self.written = None;
            let unwritten = failed(format!("cannot write the networks' resolv.conf to {}", self.directory.display()));
            self.write(&wanted.0).map_err(unwritten)?;
            self.written = Some(wanted);
        }
        Ok(())
    }

    /// Makes the directory hold a current resolv.conf for each of these networks, and nothing else.
    pub(crate) fn write(&self, networks: &NetworkGateways) -> io::Result<()> {
        if let Some(helper) = helper::client() {
            return helper.ask(&HelperRequest::WriteGatewayFiles(networks.clone()));
        }

        self.make_directory()?;
        self.remove_other_files(networks)?;

        let host_resolv_conf = resolv::hosts_text();
        for (name, gateways) in networks {
            let path = self.directory.join(name);
            let text = resolv::text_with(gateways, &host_resolv_conf);
            if fs::read_to_string(&path).ok().as_ref() != Some(&text) {
                // In place, since a bind mount keeps the inode.
                fs::write(&path, text)?;
                fs::set_permissions(&path, Permissions::from_mode(0o644))?;
            }
        }
        Ok(())
    }

    fn make_directory(&self) -> io::Result<()> {
        if let Err(e) = fs::create_dir(&self.directory)
            && e.kind() != ErrorKind::AlreadyExists
        {
            return Err(e);
        }

        // The socket may lie in /tmp, where anybody can prepare links.
        let metadata = fs::symlink_metadata(&self.directory);
        if !metadata.is_ok_and(|found| found.is_dir() && found.uid() == geteuid().as_raw()) {
            return Err(io::Error::other("it is not a directory owned by the daemon's user"));
        }
        fs::set_permissions(&self.directory, Permissions::from_mode(0o755))
    }

    fn remove_other_files(&self, networks: &NetworkGateways) -> io::Result<()> {
        for entry in fs::read_dir(&self.directory)? {
            let entry = entry?;
            // `docker run --volume` makes a directory where it misses a file.
            if entry.file_type()?.is_dir() {
                fs::remove_dir(entry.path())?;
            } else if entry.file_name().to_str().is_none_or(|name| !networks.contains_key(name)) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }
}
