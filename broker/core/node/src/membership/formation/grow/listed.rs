//! Starts a node that has a list of nodes and a standalone node's data.
//!
//! Data that are only the defaults are erased, so the node starts like a new one. Other data become
//! the cluster's once every other listed node has said that it is empty. Until then the node serves
//! no clients and changes nothing, so data of two nodes are never merged or lost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use leveret_cluster::bootstrap::message::{self, kind};
use leveret_cluster::bootstrap::standalone::{self, Standalone};
use leveret_cluster::bootstrap::{Answer, InitialMembers, Waiting};
use leveret_cluster::name::NodeName;
use leveret_storage::disk::HostDisk;

use crate::Base;
use crate::base::cluster_config::{PORT_DEFAULT, SetupError, listed_nodes, own_address};
use crate::membership::formation::discovery::search::{Found, Search};
use crate::membership::formation::listener::Listening;
use crate::membership::formation::{Formation, JoinError};

/// Interval between two polls of the listed nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for one node's answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The advice to a pod that waits for the others of its StatefulSet.
const ORDERED_PODS: &str = ". If Kubernetes creates no further pod, recreate the StatefulSet with \
    `podManagementPolicy: Parallel`: `OrderedReady` waits for this pod, and this pod waits for all \
    pods of `cluster_formation.target_cluster_size_hint`";

/// Why this node's data cannot become the cluster's yet.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// These nodes have data too: a standalone node's, or a cluster's.
    OtherData(Vec<NodeName>),
    /// Nodes are unreachable or have another list.
    Waiting(Waiting),
}

/// Judges one round's answers of the other listed nodes. `None` is a node that did not answer.
pub(super) fn obstacle(
    names: &InitialMembers,
    answers: &BTreeMap<NodeName, Option<Answer>>,
) -> Option<Obstacle> {
    let (mut with_data, mut other_list, mut absent) = (Vec::new(), Vec::new(), Vec::new());
    for (name, answer) in answers {
        let class = match answer {
            Some(Answer::Candidate { list, .. }) if *list == names.hash() => continue,
            Some(Answer::Candidate { list, .. }) if *list != standalone::WITH_DATA => {
                &mut other_list
            }
            Some(_) => &mut with_data,
            None => &mut absent,
        };
        class.push(name.clone());
    }
    if !with_data.is_empty() {
        Some(Obstacle::OtherData(with_data))
    } else if !other_list.is_empty() {
        Some(Obstacle::Waiting(Waiting::OtherList(other_list)))
    } else if !absent.is_empty() {
        Some(Obstacle::Waiting(Waiting::Unreachable(absent)))
    } else {
        None
    }
}

/// Logs why the node is not in a cluster yet, and makes it the answer to operators' commands.
pub(crate) fn report_waiting(base: &Base, why: &Waiting) {
    let readiness = &base.readiness;
    let lacks_nodes = matches!(why, Waiting::Unreachable(_));
    let mut text = why.to_string();
    if lacks_nodes && base.config.discovery.backend.is_stateful_set() {
        text.push_str(ORDERED_PODS);
    }
    if why.ends_by_itself() {
        tracing::info!("waiting for the cluster: {text}");
    } else {
        tracing::warn!("waiting for the cluster: {text}");
    }
    if lacks_nodes {
        readiness.set_awaits_initial_members(text);
    } else {
        readiness.set_not_ready_reason(Some(text));
    }
    *readiness.bootstrap_wait.lock() = Some(why.clone());
}

impl Formation {
    /// Waits until all other listed nodes are reachable and empty, and have the same list.
    ///
    /// # Errors
    /// Returns an error if this node is not in its own list, or cannot listen for its peers.
    pub async fn wait_for_empty_peers(
        &self,
        commands: standalone::Commands,
    ) -> Result<(), JoinError> {
        let config = &self.base.config;
        let handler = |disk_id| {
            Standalone::new(disk_id, Some(commands))
                .with_data_for_cluster()
                .with_rosters(self.roster_handler(Arc::default()))
        };
        if config.discovers_peers() {
            let listening = Listening::listen(config, PORT_DEFAULT, handler).await?;
            return self.wait_to_found(listening).await;
        }
        let name = NodeName::parse(self.base.name())?;
        let listed = listed_nodes(config)?;
        let names = InitialMembers::new(listed.iter().map(|address| address.name.clone()));
        if !names.names().contains(&name) {
            return Err(JoinError::NotInOwnList(name.clone()));
        }
        let port = own_address(config, &name, &listed).port;
        let listening = Listening::listen(config, port, handler).await?;
        let mut reported = None;
        loop {
            let others = listed.iter().filter(|address| address.name != name);
            let asked = others.map(|address| async {
                let peers = &listening.peers;
                let asked = peers.ask(address, kind::ASK, Vec::new(), REQUEST_TIMEOUT);
                let body = asked.await.ok().map(|(_, body)| body);
                let answer = body.and_then(|body| message::decode_answer(&body).ok());
                (address.name.clone(), answer)
            });
            let answers = join_all(asked).await.into_iter().collect();
            let Some(obstacle) = obstacle(&names, &answers) else {
                return Ok(());
            };
            if reported.as_ref() != Some(&obstacle) {
                self.report(&obstacle);
                reported = Some(obstacle);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until discovery makes this node the founder. If another node is, the wait has no end.
    async fn wait_to_found(&self, listening: Listening) -> Result<(), JoinError> {
        let disk = Some(super::disk_id(&self.base));
        let mut search = Search::new(&self.base.config, disk).map_err(SetupError::Credentials)?;
        // A node with data must claim the founder's key before the empty nodes that start with it.
        if self.base.config.discovery.backend.is_registry() {
            search.notice_timeout = Duration::ZERO;
        }
        if search.may_found()
            && let Found::NoCluster = search.run(&listening, Some(&self.base)).await
        {
            return Ok(());
        }
        let why = format!(
            "{} has the data of a standalone node, and another node founds the cluster. Data of two nodes are never merged, and nothing was changed. \
             Run `leveret ctl reset` and `start_app` here to give the data up, or remove the peer discovery from this node",
            self.base.name()
        );
        tracing::error!("cannot form a cluster: {why}");
        self.base.readiness.set_not_ready_reason(Some(why));
        std::future::pending().await
    }

    /// Converts the node's data and closes its store. The process must then restart. Blocks.
    ///
    /// # Errors
    /// Returns the cause of a failure. The next start tries again.
    pub fn convert(&self) -> Result<(), JoinError> {
        self.convert_on(&HostDisk)
            .map_err(|error| JoinError::Conversion(self.base.name().to_string(), error))
    }

    fn report(&self, obstacle: &Obstacle) {
        match obstacle {
            Obstacle::Waiting(why) => report_waiting(&self.base, why),
            Obstacle::OtherData(others) => {
                let others: Vec<&str> = others.iter().map(NodeName::as_str).collect();
                let why = format!(
                    "{} has the data of a standalone node, and there are other data on {}. Data of two nodes are never merged, and nothing was changed. \
                 Run `leveret ctl reset` and `start_app` on each node whose data you give up, or remove the list from this node",
                    self.base.name(),
                    others.join(", ")
                );
                tracing::error!("cannot form a cluster: {why}");
                self.base.readiness.set_not_ready_reason(Some(why));
            }
        }
    }
}
