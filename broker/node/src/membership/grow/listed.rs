//! Starts a node that has a list of nodes and a standalone node's data.
//!
//! Data that are only the defaults are erased, so the node starts like a new one. Other data become
//! the cluster's once every other listed node has said that it is empty. Until then the node serves
//! no clients and changes nothing, so data of two nodes are never merged or lost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use leveret_cluster::founding::alone::{self, Alone};
use leveret_cluster::founding::message::{self, kind};
use leveret_cluster::founding::{Answer, Founders, Waiting};
use leveret_cluster::name::NodeName;
use leveret_config::Config;
use leveret_storage::disk::RealDisk;

use crate::Node;
use crate::admin::handle_external;
use crate::cluster::start::is_undecodable;
use crate::cluster_config::{founders, own_address};
use crate::membership::replaced::{Listening, roster_handler};
use crate::membership::{join, reset};

/// Interval between two polls of the listed nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for one node's answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Opens the node as a standalone one if it has a list of nodes and standalone data to keep.
///
/// # Errors
/// Returns an error if the data can be neither opened nor erased.
pub fn open(config: &Config, memory_bytes: u64) -> Result<Option<Node>, String> {
    let dir = &config.node.data_dir;
    let is_listed = !config.cluster.nodes.is_empty() && config.cluster.cookie_file.is_some();
    if !is_listed || join::is_member_dir(dir)? || !reset::has_store(dir)? {
        return Ok(None);
    }
    let open =
        |clustered| Node::open_on(config.clone(), memory_bytes, Arc::new(RealDisk), clustered);
    match open(true) {
        Ok((node, ..)) => {
            node.close_store();
            return Ok(None);
        }
        Err(error) if is_undecodable(&error) => {}
        Err(error) => return Err(error.to_string()),
    }
    let (node, ..) = open(false).map_err(|e| e.to_string())?;
    if !node.has_only_default_content() {
        node.set_not_ready_reason(Some("it is asking the listed nodes".to_owned()));
        return Ok(Some(node));
    }
    node.checkpoint_and_close_store();
    drop(node);
    tracing::info!(
        "this node ran standalone and has only the default user and virtual host; starting as an empty node"
    );
    reset::erase(dir).map(|()| None)
}

/// Waits until all other listed nodes are reachable and empty, and have the same list.
///
/// # Errors
/// Returns an error if this node is not in its own list, or cannot listen for its peers.
pub async fn wait_for_empty_peers(node: &Arc<Node>) -> Result<(), String> {
    let config = node.config();
    let name = NodeName::parse(node.name()).map_err(|e| e.to_string())?;
    let listed = founders(config)?;
    let names = Founders::new(listed.iter().map(|address| address.name.clone()));
    if !names.names().contains(&name) {
        return Err(format!(
            "{name} has the data of a standalone node and is not in cluster_formation.classic_config.nodes; its data cannot be merged into another cluster and are unchanged. \
             Add it to the list of a new cluster, remove the list, or start it with an empty data directory"
        ));
    }
    let commanded = Arc::downgrade(node);
    let handler = |disk_id| {
        let commands: alone::Commands =
            Box::new(move |command| Box::pin(handle_external(commanded.clone(), command)));
        Alone::new(disk_id, Some(commands))
            .with_data_for_cluster()
            .with_rosters(roster_handler(node, Arc::default()))
    };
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
            report(node, &obstacle);
            reported = Some(obstacle);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Converts the node's data and closes its store. The process must then restart. Blocks.
///
/// # Errors
/// Returns the cause of a failure. The next start tries again.
pub fn convert(node: &Node) -> Result<(), String> {
    super::convert::run(node, &RealDisk).map_err(|error| {
        format!(
            "{} cannot become the first member of a cluster, and keeps its data: {error}",
            node.name()
        )
    })
}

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
    names: &Founders,
    answers: &BTreeMap<NodeName, Option<Answer>>,
) -> Option<Obstacle> {
    let (mut with_data, mut other_list, mut absent) = (Vec::new(), Vec::new(), Vec::new());
    for (name, answer) in answers {
        let class = match answer {
            Some(Answer::Candidate { list, .. }) if *list == names.hash() => continue,
            Some(Answer::Candidate { list, .. }) if *list != alone::WITH_DATA => &mut other_list,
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

fn report(node: &Node, obstacle: &Obstacle) {
    match obstacle {
        Obstacle::Waiting(why) => crate::cluster::start::report_waiting(node, why),
        Obstacle::OtherData(others) => {
            let others: Vec<&str> = others.iter().map(NodeName::as_str).collect();
            let why = format!(
                "{} has the data of a standalone node, and there are other data on {}. Data of two nodes are never merged, and nothing was changed. \
                 Run `leveret ctl reset` and `start_app` on each node whose data you give up, or remove the list from this node",
                node.name(),
                others.join(", ")
            );
            tracing::error!("cannot form a cluster: {why}");
            node.set_not_ready_reason(Some(why));
        }
    }
}
