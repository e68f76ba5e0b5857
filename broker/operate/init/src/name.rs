//! Host names and addresses, restricted so that they need no quoting in any generated text.

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// A node's name has at most 255 bytes, and begins with `leveret@`.
const NAME_BYTES_MAX: usize = 247;
const LABEL_BYTES_MAX: usize = 63;

/// A DNS name in lower case, or an IP address in its canonical form without brackets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Host(String);

impl Host {
    /// Parses a name or an address. The error says what is wrong, and does not repeat `text`.
    pub fn parse(text: &str) -> Result<Host, String> {
        let bare = text
            .strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'));
        if let Ok(address) = bare.unwrap_or(text).parse::<IpAddr>() {
            let address = address.to_canonical();
            let is_unusable = match address {
                IpAddr::V4(address) => address.is_broadcast(),
                IpAddr::V6(address) => address.is_unicast_link_local(),
            };
            if is_unusable || address.is_unspecified() || address.is_multicast() {
                return Err("other hosts cannot connect to this address".to_owned());
            }
            return Ok(Host(address.to_string()));
        }
        match flaw_of_name(text) {
            Some(flaw) => Err(flaw.to_owned()),
            None => Ok(Host(text.to_ascii_lowercase())),
        }
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The address, unless this is a name.
    pub fn address(&self) -> Option<IpAddr> {
        self.0.parse().ok()
    }

    /// The form for a URL or a node's name, in which an IPv6 address has brackets.
    pub fn bracketed(&self) -> String {
        if self.0.contains(':') {
            format!("[{self}]")
        } else {
            self.0.clone()
        }
    }

    /// The path of this host's file `name` within the installation's folder.
    pub fn file(&self, name: &str) -> String {
        format!("hosts/{self}/{name}")
    }
}

fn flaw_of_name(text: &str) -> Option<&'static str> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-.".contains(&byte);
    let is_malformed = |label: &str| {
        !(1..=LABEL_BYTES_MAX).contains(&label.len())
            || label.starts_with('-')
            || label.ends_with('-')
    };
    let last_label = text.rsplit('.').next().unwrap_or_default();
    Some(if text.contains('@') {
        "give only the host, without a user or a node's name"
    } else if text.contains([',', ' ']) {
        "give each host as an argument of its own"
    } else if text.contains(':') {
        "give a host name or an IP address, without a scheme or a port"
    } else if !text.bytes().all(is_allowed) {
        "a host name has only ASCII letters, digits, hyphens and dots"
    } else if text.len() > NAME_BYTES_MAX {
        "a host name has at most 247 characters"
    } else if text.split('.').any(is_malformed) {
        "each part between dots needs 1 to 63 characters, and no hyphen at its ends"
    } else if last_label.bytes().all(|byte| byte.is_ascii_digit()) {
        "this is not a valid IPv4 address, and a host name does not end in a number"
    } else {
        return None;
    })
}

impl TryFrom<String> for Host {
    type Error = String;

    fn try_from(text: String) -> Result<Host, String> {
        Host::parse(&text)
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The name of a service, which is also that of its user and of its virtual host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Service(String);

impl Service {
    /// Parses a name. The error says what is wrong, and does not repeat `text`.
    pub fn parse(text: &str) -> Result<Service, String> {
        let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-_".contains(c);
        let is_valid = text.len() <= LABEL_BYTES_MAX
            && text.starts_with(|c: char| c.is_ascii_lowercase())
            && text.chars().all(is_allowed);
        if !is_valid {
            return Err(
                "a service's name begins with a letter, and has at most 63 lower-case \
                        letters, digits, hyphens and underscores"
                    .to_owned(),
            );
        }
        if matches!(text, "admin" | "app" | "guest") {
            return Err("this name is reserved for another user".to_owned());
        }
        Ok(Service(text.to_owned()))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// An IP address, or a network as `address/prefix`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Network(String);

impl Network {
    pub fn is_ipv6(&self) -> bool {
        self.0.contains(':')
    }
}

impl From<IpAddr> for Network {
    fn from(address: IpAddr) -> Network {
        Network(address.to_canonical().to_string())
    }
}

impl TryFrom<String> for Network {
    type Error = String;

    fn try_from(text: String) -> Result<Network, String> {
        let invalid = || format!("{text:?} is not an IP address, or a network such as 10.1.0.0/24");
        let Some((address, prefix)) = text.split_once('/') else {
            let address = Host::parse(&text).ok().and_then(|host| host.address());
            return address.map(Network::from).ok_or_else(invalid);
        };
        let address: IpAddr = address.parse().map_err(|_| invalid())?;
        let bits = if address.is_ipv4() { 32 } else { 128 };
        match prefix.parse::<u8>() {
            Ok(0) => Err(format!("{text} would let every client forge its address")),
            Ok(prefix) if prefix <= bits => Ok(Network(format!("{address}/{prefix}"))),
            _ => Err(invalid()),
        }
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
