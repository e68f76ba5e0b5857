//! The pods of a StatefulSet, whose names follow from one pod's name.

use std::io;
use std::time::Duration;

use futures_util::future::join_all;
use leveret_cluster::name::{NodeAddress, NodeName};
use leveret_config::Config;

use crate::base::cluster_config::port_between_nodes;

/// A pod asks this many of the lowest ordinals for their cluster.
const PODS_ASKED: u64 = 9;
/// Timeout for resolving a pod's name.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);
/// How glibc, musl and macOS report that a name has no address. The standard library gives these
/// errors no kind, and reports a DNS server that does not answer in the same way.
const NO_SUCH_HOST: [&str; 5] = [
    "Name or service not known",
    "No address associated with hostname",
    "Name does not resolve",
    "Name has no usable address",
    "nodename nor servname provided",
];

/// The node names of the first `count` pods of the StatefulSet that the node `name` belongs to.
///
/// # Errors
/// The name has no ordinal, or the configured first ordinal is too high.
pub fn pod_names(config: &Config, name: &str, count: u64) -> Result<Vec<String>, String> {
    let first = config.discovery.first_pod_ordinal;
    if u32::try_from(first).is_err() {
        return Err(format!(
            "cluster_formation.k8s.ordinal_start must be at most {}",
            u32::MAX
        ));
    }
    let (before, after) = around_ordinal(name).ok_or_else(|| {
        format!("the node name {name:?} is not of the form NAME@STATEFULSET-ORDINAL[.DOMAIN]")
    })?;
    let ordinals = first..first + count;
    Ok(ordinals.map(|n| format!("{before}-{n}{after}")).collect())
}

/// Splits `rabbit@mq-2.mq-nodes` into `rabbit@mq` and `.mq-nodes`.
fn around_ordinal(name: &str) -> Option<(&str, &str)> {
    let host = name.find('@')? + 1;
    let domain = name[host..].find('.').map_or(name.len(), |at| host + at);
    let (set, ordinal) = name[host..domain].rsplit_once('-')?;
    let is_ordinal = ordinal
        .parse::<u32>()
        .is_ok_and(|n| n.to_string() == ordinal);
    // A pod's address as a host name, such as 10-1-2-3, is no StatefulSet's name.
    let is_set = set.contains(|c: char| c.is_ascii_alphabetic());
    (is_ordinal && is_set).then(|| (&name[..host + set.len()], &name[domain..]))
}

/// A pod's part in forming the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rank {
    /// It runs standalone until the second pod joins it.
    First,
    /// It alone asks the first pod to become a cluster, and it alone joins through the first pod.
    Second,
    /// It joins through any member but the first pod. So the second pod has been a member of every
    /// cluster that has several, and does not ask a first pod that has lost its disk for another.
    Later,
}

/// The lowest ordinals of a StatefulSet, as one of its pods sees them.
pub(super) struct Pods {
    pub(super) rank: Rank,
    pub(super) first: NodeAddress,
    /// The others, starting with the second.
    rest: Vec<NodeAddress>,
}

impl Pods {
    pub(super) fn of(config: &Config, own: &NodeName) -> Result<Pods, String> {
        let port = port_between_nodes(config, own.as_str());
        let parse = |name: &String| NodeAddress::parse(name, port).map_err(|e| e.to_string());
        let names = pod_names(config, own.as_str(), PODS_ASKED)?;
        let first = parse(config.discovery.seed_node.as_ref().unwrap_or(&names[0]))?;
        let mut rest = names.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
        rest.retain(|pod| pod.name != first.name);
        let rank = if first.name == *own {
            Rank::First
        } else if rest[0].name == *own {
            Rank::Second
        } else {
            Rank::Later
        };
        Ok(Pods { rank, first, rest })
    }

    pub(super) fn second(&self) -> &NodeName {
        &self.rest[0].name
    }

    /// Adds the pods that this one has to ask to `nodes`. A pod whose name has no address is
    /// left out: it does not exist, or is pending. Kubernetes publishes no record and no endpoint for
    /// either, so the two cannot be told apart.
    ///
    /// # Errors
    /// DNS does not say whether a pod exists. The other pods are added all the same.
    pub(super) async fn list(&self, nodes: &mut Vec<NodeAddress>) -> Result<(), String> {
        if self.rank == Rank::Second {
            nodes.push(self.first.clone());
        }
        let mut result = Ok(());
        let answers = join_all(self.rest.iter().map(exists)).await;
        for (pod, answer) in self.rest.iter().zip(answers) {
            match answer {
                Ok(true) => nodes.push(pod.clone()),
                Ok(false) => {}
                Err(error) => {
                    result = result.and(Err(format!(
                        "DNS does not say whether the pod {} exists: {error}",
                        pod.host
                    )));
                }
            }
        }
        result
    }
}

async fn exists(pod: &NodeAddress) -> io::Result<bool> {
    let lookup = leveret_host::net::lookup(&pod.host, pod.port);
    match tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await? {
        Ok(addresses) => Ok(!addresses.is_empty()),
        Err(error) if is_no_such_host(&error) => Ok(false),
        Err(error) => Err(error),
    }
}

fn is_no_such_host(error: &io::Error) -> bool {
    let text = error.to_string();
    error.kind() == io::ErrorKind::NotFound || NO_SUCH_HOST.iter().any(|known| text.contains(known))
}
