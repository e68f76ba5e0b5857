//! Decides whether a node without a cluster joins one, founds one, or waits.
//!
//! Each round asks the nodes that the StatefulSet or the registry names, and those of a member's
//! notice. A node that does not answer may be a member, so no cluster is founded while there is one.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use leveret_cluster::bootstrap::message::{self, kind};
use leveret_cluster::bootstrap::{Answer, MEMBERS_MAX, standalone};
use leveret_cluster::ids::DiskId;
use leveret_cluster::name::{NodeAddress, NodeName};
use leveret_cluster::peers::{DialError, Peers, RequestError};
use leveret_config::Config;
use tokio::time::Instant;

use super::own_name;
use super::pods::{Pods, Rank};
use super::registry::{Founder, Registry};
use crate::base::cluster_config::{PORT_DEFAULT, own_address};
use crate::membership::formation::listener::{Listening, NOTICE_TIMEOUT};
use crate::{Base, Presence};

/// Interval between two rounds.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which a first pod that serves clients looks for a cluster of the other pods.
const WATCH_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout for one node's answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The end of a search.
pub(crate) enum Found {
    /// One of these nodes is a member of a cluster. This node is not among them.
    Cluster(Vec<NodeAddress>),
    /// This node, and no other, is to found the cluster.
    NoCluster,
}

/// Why a search goes on.
#[derive(PartialEq, Eq)]
enum Obstacle {
    /// The wait ends by itself in an ordinary start.
    Passing(String),
    /// The wait needs an operator, or another server's recovery.
    Lasting(String),
}

enum Source {
    Pods(Pods),
    /// A registry, and the id of the disk with which this node would found the cluster.
    Registry(Box<Registry>, Option<DiskId>),
}

/// One node's search for its cluster.
pub(crate) struct Search {
    own: NodeAddress,
    source: Source,
    /// The members of a cluster that has a member of this node's name.
    noticed: Vec<NodeAddress>,
    /// How long the node waits for such a notice before it founds a cluster.
    pub(in crate::membership::formation) notice_timeout: Duration,
}

/// The answers of one round. `None` is a node that did not answer.
type Answers = Vec<(NodeAddress, Option<Answer>)>;

impl Search {
    /// Prepares the search of a node for which `discovers_peers` holds.
    pub(crate) fn new(config: &Config, disk: Option<DiskId>) -> Result<Search, String> {
        let name = own_name(config)?;
        let source = match Registry::of(config)? {
            Some(registry) => Source::Registry(Box::new(registry), disk),
            None => Source::Pods(Pods::of(config, &name)?),
        };
        Ok(Search {
            own: own_address(config, &name, &[]),
            source,
            noticed: Vec::new(),
            notice_timeout: NOTICE_TIMEOUT,
        })
    }

    /// Searches for a node that has opened an empty store, and returns its list of nodes. That has
    /// the node itself only if it is to found the cluster, and then no other.
    pub(crate) async fn initial_members(
        &mut self,
        base: &Base,
        commands: standalone::Commands,
    ) -> Result<Vec<NodeAddress>, String> {
        let handler = |disk_id| standalone::Standalone::new(disk_id, Some(commands));
        let listening = Listening::listen(&base.config, PORT_DEFAULT, handler)
            .await
            .map_err(|e| e.to_string())?;
        let found = self.run(&listening, Some(base)).await;
        // Free the address for the next listener.
        listening.peers.stop().await;
        Ok(match found {
            Found::Cluster(nodes) => nodes,
            Found::NoCluster => vec![self.own.clone()],
        })
    }

    /// Whether this node can become a cluster's first member without another node's request.
    pub(crate) fn may_found(&self) -> bool {
        !matches!(&self.source, Source::Pods(pods) if pods.rank != Rank::First)
    }

    /// Runs rounds until one decides. `base` is absent before the node has opened its store.
    pub(in crate::membership::formation) async fn run(
        &mut self,
        listening: &Listening,
        base: Option<&Base>,
    ) -> Found {
        let listen_until = Instant::now() + self.notice_timeout;
        let mut reported = None;
        loop {
            let has_listened = Instant::now() >= listen_until;
            if let Some(notice) = listening.alone.replaced(false).now_or_never() {
                self.noticed = notice.members;
            }
            let is_stopped = base.is_some_and(|b| b.serving_state().presence() != Presence::Here);
            match self.round(&listening.peers, has_listened, is_stopped).await {
                Ok(Some(found)) => return found,
                Err(obstacle) if reported.as_ref() != Some(&obstacle) => {
                    report(&obstacle, base);
                    reported = Some(obstacle);
                }
                _ => {}
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns `None` if nothing is in the way, and the next round continues. `has_listened`: the
    /// members have had the time to send a notice.
    async fn round(
        &mut self,
        peers: &Peers,
        has_listened: bool,
        is_stopped: bool,
    ) -> Result<Option<Found>, Obstacle> {
        let mut nodes = self.noticed.clone();
        let listed = match &mut self.source {
            Source::Pods(pods) => pods.list(&mut nodes).await.map(|()| None),
            Source::Registry(registry, _) => registry.list(&mut nodes).await,
        };
        // The sort is stable, so a node's first address counts.
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        nodes.dedup_by(|a, b| a.name == b.name);
        nodes.retain(|node| node.name != self.own.name);
        nodes.truncate(MEMBERS_MAX);
        let answers: Answers = join_all(nodes.iter().map(|node| ask(peers, node))).await;
        if has_member(&answers) {
            return Ok(Some(Found::Cluster(nodes)));
        }
        let founder = listed.map_err(Obstacle::Lasting)?;
        match &mut self.source {
            Source::Pods(pods) if pods.rank == Rank::Later => Err(Obstacle::Passing(format!(
                "this pod joins after {} has joined {}",
                pods.second(),
                pods.first.name
            ))),
            Source::Pods(pods) if pods.rank == Rank::Second => {
                require_empty(&answers)?;
                if is_stopped {
                    let why = "it is stopped, and forms a cluster only after start_app";
                    return Err(Obstacle::Lasting(why.to_owned()));
                }
                Err(request_conversion(peers, &pods.first).await)
            }
            Source::Pods(_) => {
                require_empty(&answers)?;
                Ok(has_listened.then_some(Found::NoCluster))
            }
            Source::Registry(registry, disk) => {
                let own = Founder {
                    address: self.own.clone(),
                    disk: *disk,
                };
                if let Some(other) = founder.as_ref().filter(|founder| !founder.is(&own)) {
                    return Err(founded_before(registry, &other.address.name, &own));
                }
                require_empty(&answers)?;
                if has_listened && founder.is_none() {
                    // The next round reads which of the competing nodes has won.
                    registry.claim(&own).await.map_err(Obstacle::Lasting)?;
                }
                Ok(founder.map(|_| Found::NoCluster))
            }
        }
    }
}

/// On a standalone first pod, waits until another pod answers as a member, and returns the pods. A
/// cluster that has forgotten the first pod sends it no notice. Never returns on any other node.
pub(in crate::membership::formation) async fn await_other_cluster(
    config: &Config,
    peers: &Peers,
) -> Vec<NodeAddress> {
    let pods = own_name(config).and_then(|name| Pods::of(config, &name));
    let Some(pods) = pods.ok().filter(|_| config.discovers_peers()) else {
        return std::future::pending().await;
    };
    loop {
        let mut nodes = Vec::new();
        // The next round asks the pods that DNS has left out.
        let _ = pods.list(&mut nodes).await;
        if has_member(&join_all(nodes.iter().map(|node| ask(peers, node))).await) {
            return nodes;
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

fn has_member(answers: &Answers) -> bool {
    let mut states = answers.iter().map(|(_, answer)| answer);
    states.any(|state| matches!(state, Some(Answer::Member { .. })))
}

async fn ask(peers: &Peers, node: &NodeAddress) -> (NodeAddress, Option<Answer>) {
    let asked = peers.ask(node, kind::ASK, Vec::new(), REQUEST_TIMEOUT);
    let body = asked.await.ok().map(|(_, body)| body);
    let answer = body.and_then(|body| message::decode_answer(&body).ok());
    (node.clone(), answer)
}

/// Fails unless every node has answered that it belongs to no cluster and brings no data to one.
fn require_empty(answers: &Answers) -> Result<(), Obstacle> {
    let (mut absent, mut with_data) = (Vec::new(), Vec::new());
    for (node, answer) in answers {
        match answer {
            Some(Answer::Candidate { list, .. }) if *list != standalone::WITH_DATA => {}
            Some(_) => with_data.push(node.name.as_str()),
            None => absent.push(node.name.as_str()),
        }
    }
    if !with_data.is_empty() {
        return Err(Obstacle::Lasting(format!(
            "there are data on {}, which a new cluster would leave out. Reset those nodes, or list \
             all nodes in cluster_formation.classic_config.nodes",
            with_data.join(", ")
        )));
    }
    if !absent.is_empty() {
        return Err(Obstacle::Passing(format!(
            "no answer from {}, which may belong to an existing cluster. Start them, and check the \
             inter-node port and the cookie",
            absent.join(", ")
        )));
    }
    Ok(())
}

fn founded_before(registry: &Registry, founder: &NodeName, own: &Founder) -> Obstacle {
    let why = format!(
        "{founder} has founded the cluster, and no member answers. Start a member. Only if all \
         members have lost their data, delete the key {}",
        registry.describe_founder_key()
    );
    if *founder == own.address.name {
        Obstacle::Lasting(format!("this node has a new disk; {why}"))
    } else {
        Obstacle::Passing(why)
    }
}

/// Asks the standalone first pod to become a cluster. A later round finds it as a member.
async fn request_conversion(peers: &Peers, first: &NodeAddress) -> Obstacle {
    let name = &first.name;
    let asked = peers.ask(first, kind::CONVERT, Vec::new(), REQUEST_TIMEOUT);
    match asked.await {
        Err(DialError::Request(RequestError::Failed(reason))) => {
            Obstacle::Lasting(format!("{name} refuses to admit this node: {reason}"))
        }
        _ => Obstacle::Passing(format!("{name} is creating the cluster")),
    }
}

/// Logs why the node waits, and makes it the answer to operators' commands.
fn report(obstacle: &Obstacle, base: Option<&Base>) {
    let (Obstacle::Passing(why) | Obstacle::Lasting(why)) = obstacle;
    match obstacle {
        Obstacle::Passing(_) => tracing::info!("waiting for the cluster: {why}"),
        Obstacle::Lasting(_) => tracing::warn!("waiting for the cluster: {why}"),
    }
    if let Some(base) = base {
        base.readiness.set_not_ready_reason(Some(why.clone()));
    }
}
