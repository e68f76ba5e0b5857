//! The operator's choices, which each run adds to.

use std::net::{IpAddr, Ipv4Addr, ToSocketAddrs};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::name::{Host, Network};

/// The most hosts, and the most proxies. Each certificate names them all.
const NAMES_MAX: usize = 64;

/// Everything that the generated files depend on, besides the secrets.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Installation {
    pub hosts: Vec<Host>,
    pub proxies: Vec<Proxy>,
    /// The removed hosts and proxies. The certificates keep naming them, because a client that
    /// lists one first verifies all other hosts by that name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_names: Vec<Host>,
    /// Set if the certificates do not come from the installation's CA.
    pub own_files: Option<OwnFiles>,
}

/// An HAProxy in front of the nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Proxy {
    /// The name that clients dial.
    pub name: Host,
    /// The sources of its connections, whose PROXY headers the nodes believe.
    pub networks: Vec<Network>,
}

/// The absolute paths of the operator's own certificate files. They may contain `{host}`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct OwnFiles {
    pub certificate: PathBuf,
    pub key: PathBuf,
    pub ca: PathBuf,
}

impl OwnFiles {
    pub fn new(certificate: &Path, key: Option<&Path>, ca: &Path) -> Result<OwnFiles, String> {
        let absolute = |path: &Path| {
            std::path::absolute(path).map_err(|error| format!("{}: {error}", path.display()))
        };
        Ok(OwnFiles {
            certificate: absolute(certificate)?,
            key: absolute(key.unwrap_or(certificate))?,
            ca: absolute(ca)?,
        })
    }
}

impl Proxy {
    /// Parses `NAME=ADDRESS,...`, or `NAME` and looks its addresses up. Blocks.
    pub fn parse(text: &str) -> Result<Proxy, String> {
        let Some((name, networks)) = text.split_once('=') else {
            let name = Host::parse(text)?;
            let networks = look_up(&name)?;
            return Ok(Proxy { name, networks });
        };
        let networks = networks.split(',').map(str::to_owned);
        Ok(Proxy {
            name: Host::parse(name)?,
            networks: networks.map(Network::try_from).collect::<Result<_, _>>()?,
        })
    }
}

fn look_up(name: &Host) -> Result<Vec<Network>, String> {
    if let Some(address) = name.address() {
        return Ok(vec![address.into()]);
    }
    let found = (name.as_str(), 0).to_socket_addrs().into_iter().flatten();
    // A host often resolves its own name to loopback, which is not what the nodes see.
    let mut addresses: Vec<IpAddr> = found.map(|found| found.ip()).collect();
    addresses.retain(|address| !address.is_loopback());
    addresses.sort_unstable();
    addresses.dedup();
    if addresses.is_empty() {
        return Err(format!(
            "the nodes need the proxy's address, and this name has none here besides loopback. \
             Write --proxy {name}=ADDRESS"
        ));
    }
    Ok(addresses.into_iter().map(Network::from).collect())
}

impl Installation {
    /// Removes the hosts and proxies that have these names.
    pub fn remove(&mut self, names: &[Host]) -> Result<(), String> {
        let known = self.names();
        if let Some(name) = names.iter().find(|name| !known.contains(name)) {
            return Err(format!("--remove {name}: there is no such host or proxy"));
        }
        self.hosts.retain(|host| !names.contains(host));
        self.proxies.retain(|proxy| !names.contains(&proxy.name));
        let removed = known.into_iter().filter(|name| names.contains(name));
        self.former_names.extend(removed);
        Ok(())
    }

    /// Takes the names of removed hosts and proxies out of the certificates.
    pub fn forget(&mut self, names: &[Host]) -> Result<(), String> {
        if let Some(name) = names.iter().find(|name| !self.former_names.contains(name)) {
            return Err(format!(
                "--forget {name}: no removed host or proxy has this name"
            ));
        }
        self.former_names.retain(|name| !names.contains(name));
        Ok(())
    }

    /// Adds the hosts and proxies that are new. A known proxy gets the new addresses.
    pub fn add(&mut self, hosts: &[Host], proxies: &[Proxy]) -> Result<(), String> {
        let too_many =
            || format!("an installation has at most {NAMES_MAX} hosts, and as many proxies");
        if hosts.len().max(proxies.len()) > NAMES_MAX {
            return Err(too_many());
        }
        for (at, host) in hosts.iter().enumerate() {
            if hosts[..at].contains(host) {
                return Err(format!("the host {host} is named twice"));
            }
            if !self.hosts.contains(host) {
                self.hosts.push(host.clone());
            }
        }
        for (at, proxy) in proxies.iter().enumerate() {
            let name = &proxy.name;
            if proxies[..at].iter().any(|other| other.name == *name) {
                return Err(format!(
                    "the proxy {name} is named twice. Write --proxy {name}=ADDRESS,ADDRESS"
                ));
            }
            match self.proxies.iter_mut().find(|known| known.name == *name) {
                Some(known) => known.clone_from(proxy),
                None => self.proxies.push(proxy.clone()),
            }
        }
        if self.hosts.is_empty() {
            return Err(
                "name the hosts, as in `leveret init mq1 mq2 mq3`, or an existing folder with --dir"
                    .to_owned(),
            );
        }
        if self.hosts.len() > 1 && self.hosts.iter().any(|host| host.as_str() == "localhost") {
            return Err("the other nodes cannot reach a host as `localhost`".to_owned());
        }
        if self.hosts.len().max(self.proxies.len()) > NAMES_MAX {
            return Err(too_many());
        }
        let current = self.names();
        self.former_names.retain(|name| !current.contains(name));
        if self.former_names.len() > NAMES_MAX {
            return Err(format!(
                "the certificates keep at most {NAMES_MAX} removed names. Drop some with --forget"
            ));
        }
        Ok(())
    }

    /// The names that a certificate of the installation's CA has, in alphabetical order.
    pub fn certified_names(&self) -> Vec<String> {
        let names = self.names().into_iter().chain(self.former_names.clone());
        let mut names = Vec::from_iter(names.map(|name| name.to_string()));
        // kombu dials `localhost` as 127.0.0.1, and verifies that address.
        if names.iter().any(|name| name == "localhost") {
            names.push(Ipv4Addr::LOCALHOST.to_string());
        }
        // For the tools on the node's host.
        names.push("localhost".to_owned());
        names.sort_unstable();
        names.dedup();
        names
    }

    /// The names of all hosts and proxies.
    pub fn names(&self) -> Vec<Host> {
        let mut names = self.hosts.clone();
        for proxy in &self.proxies {
            if !names.contains(&proxy.name) {
                names.push(proxy.name.clone());
            }
        }
        names
    }
}
