//! Derives the address at which a client of this node reaches another node's stream listener.
//!
//! The result must equal what that node advertises to the client in Open, because clients behind a
//! load balancer redial until the two match. If the client may not reach it, there is none.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::StreamAddress;

/// What a node tells its peers about its stream listeners. The field names are part of the wire
/// format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Endpoint {
    pub plain: Listeners,
    pub tls: Listeners,
    pub is_proxied: bool,
    /// The host in the node's name, unless only other containers may resolve it.
    pub name: Option<String>,
    /// The host at which the peers reach the node, and its addresses.
    pub cluster_host: String,
    pub cluster_ips: Vec<IpAddr>,
}

/// A node's open listeners with or without TLS, and their settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Listeners {
    pub addresses: Vec<SocketAddr>,
    pub host: Option<String>,
    pub port: Option<u16>,
    /// Without `host`, a client on another host is given the node's name.
    pub advertises_name: bool,
}

/// The number of leading bits that two addresses share.
fn common_bits(one: IpAddr, other: IpAddr) -> u32 {
    match (one, other) {
        (IpAddr::V4(one), IpAddr::V4(other)) => (one.to_bits() ^ other.to_bits()).leading_zeros(),
        (IpAddr::V6(one), IpAddr::V6(other)) => (one.to_bits() ^ other.to_bits()).leading_zeros(),
        _ => 0,
    }
}

impl Endpoint {
    fn listeners(&self, has_tls: bool) -> &Listeners {
        if has_tls { &self.tls } else { &self.plain }
    }

    fn shares_host_with(&self, other: &Endpoint) -> bool {
        let is_loopback = |host: &str| host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        self.cluster_host == other.cluster_host
            || is_loopback(&self.cluster_host) && is_loopback(&other.cluster_host)
    }

    /// This node's address for a client that has `reached` the node `own`.
    pub fn address_for(
        &self,
        own: &Endpoint,
        reached: SocketAddr,
        has_tls: bool,
    ) -> Option<StreamAddress> {
        let (listeners, of_own) = (self.listeners(has_tls), own.listeners(has_tls));
        let (ip, addresses) = (reached.ip().to_canonical(), listeners.addresses.iter());
        let listener = addresses.max_by_key(|at| {
            let is_wildcard = at.ip().is_unspecified();
            let is_alike = is_wildcard || at.ip().is_loopback() == ip.is_loopback();
            let bits = if is_wildcard {
                0
            } else {
                common_bits(at.ip(), ip)
            };
            (is_alike, bits, at.port() == reached.port())
        })?;
        // With a PROXY header, `reached` is the load balancer's address.
        let seen = if self.is_proxied { reached } else { *listener };
        let host = match &listeners.host {
            Some(host) => host.clone(),
            None if of_own.host.is_some() || own.is_proxied || self.is_proxied => return None,
            None if !ip.is_loopback() && (listeners.advertises_name || of_own.advertises_name) => {
                let both_do = listeners.advertises_name && of_own.advertises_name;
                self.name
                    .clone()
                    .filter(|_| both_do && !listener.ip().is_loopback())?
            }
            None => self.ip_for(own, listener.ip(), ip)?.to_string(),
        };
        Some((host, listeners.port.unwrap_or(seen.port())))
    }

    /// The address of a listener that is `bound`, for a client that has `reached` the node `own`.
    fn ip_for(&self, own: &Endpoint, bound: IpAddr, reached: IpAddr) -> Option<IpAddr> {
        let is_same_host = self.shares_host_with(own);
        if !bound.is_unspecified() {
            // A client on loopback may have come through a tunnel, which leads to one host only.
            let is_reachable = bound.is_loopback() == reached.is_loopback()
                && (is_same_host || !bound.is_loopback());
            return is_reachable.then_some(bound);
        }
        if is_same_host {
            return Some(reached);
        }
        let is_in_cluster_network = !reached.is_loopback() && own.cluster_ips.contains(&reached);
        let usable = |ip: &IpAddr| !ip.is_loopback() && ip.is_ipv4() == reached.is_ipv4();
        let ips = self.cluster_ips.iter().copied().filter(usable);
        ips.max_by_key(|ip| common_bits(*ip, reached))
            .filter(|_| is_in_cluster_network)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The address of node 2 for a client that has `reached` node 1. Node N is at 10.0.0.N.
    fn second(
        listens: &[&str],
        reached: &str,
        change: impl Fn(&mut Endpoint, u8),
    ) -> Option<String> {
        let [own, peer] = [1, 2].map(|number| {
            let parse = |at: &&str| at.replace('N', &number.to_string()).parse().unwrap();
            let mut node = Endpoint {
                name: Some(format!("node{number}")),
                cluster_host: format!("10.0.0.{number}"),
                cluster_ips: vec![[10, 0, 0, number].into()],
                ..Endpoint::default()
            };
            node.plain.addresses = listens.iter().map(parse).collect();
            change(&mut node, number);
            node
        });
        let (host, port) = peer.address_for(&own, reached.parse().unwrap(), false)?;
        Some(format!("{host}:{port}"))
    }

    #[test]
    fn peer_has_the_address_in_the_network_that_the_client_uses() {
        let several = ["127.0.0.1:5552", "10.0.0.N:5552", "192.0.2.N:5552"];
        for (listens, reached, expected) in [
            (
                &["0.0.0.0:5552"][..],
                "10.0.0.1:5552",
                Some("10.0.0.2:5552"),
            ),
            (
                &["[::]:5552"],
                "[::ffff:10.0.0.1]:5552",
                Some("10.0.0.2:5552"),
            ),
            (&["0.0.0.0:5552"], "192.0.2.1:5552", None),
            (&["0.0.0.0:5552"], "127.0.0.1:5552", None),
            (&several, "192.0.2.1:5552", Some("192.0.2.2:5552")),
            (&several, "127.0.0.1:5552", None),
            (&[], "10.0.0.1:5552", None),
        ] {
            let found = second(listens, reached, |_, _| {});
            assert_eq!(found.as_deref(), expected, "{listens:?} from {reached}");
        }
    }

    #[test]
    fn peer_on_the_same_host_has_its_own_port() {
        let on_one_host = |node: &mut Endpoint, _| node.cluster_host = "localhost".into();
        for listens in ["127.0.0.1:555N", "0.0.0.0:555N"] {
            let found = second(&[listens], "127.0.0.1:5551", on_one_host);
            assert_eq!(found.as_deref(), Some("127.0.0.1:5552"));
        }
    }

    #[test]
    fn settings_and_names_replace_the_address() {
        type Change = fn(&mut Endpoint, u8);
        let cases: [(Change, _); 7] = [
            (
                |node, number| node.plain.host = Some(format!("mq{number}")),
                Some("mq2:5552"),
            ),
            (
                |node, number| node.plain.port = Some(number.into()),
                Some("10.0.0.2:2"),
            ),
            (
                |node, number| node.plain.host = (number == 1).then(|| "mapped".into()),
                None,
            ),
            (|node, _| node.is_proxied = true, None),
            (
                |node, _| (node.is_proxied, node.plain.host) = (true, Some("lb".into())),
                Some("lb:7000"),
            ),
            (
                |node, _| node.plain.advertises_name = true,
                Some("node2:5552"),
            ),
            (
                |node, _| (node.plain.advertises_name, node.name) = (true, None),
                None,
            ),
        ];
        for (case, (change, expected)) in cases.into_iter().enumerate() {
            let found = second(&["0.0.0.0:5552"], "10.0.0.1:7000", change);
            assert_eq!(found.as_deref(), expected, "case {case}");
        }
    }
}
