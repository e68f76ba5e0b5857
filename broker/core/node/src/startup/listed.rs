//! Opens a node that has a list of nodes and a standalone node's data.

use std::sync::Arc;

use leveret_config::Config;
use leveret_storage::disk::HostDisk;

use crate::Node;
use crate::base::data_dir::{is_member_dir, reset};
use crate::startup::member::is_undecodable;

/// Opens the node as a standalone one if it lists or discovers peers and has data to keep.
///
/// # Errors
/// Returns an error if the data can be neither opened nor erased.
pub fn open_listed(config: &Config, memory_bytes: u64) -> Result<Option<Node>, String> {
    let dir = &config.node.data_dir;
    let has_peers = !config.cluster.nodes.is_empty() || config.discovers_peers();
    let is_listed = has_peers && config.cluster.cookie_file.is_some();
    if !is_listed
        || is_member_dir(dir).map_err(|e| e.to_string())?
        || !reset::has_store(dir).map_err(|e| e.to_string())?
    {
        return Ok(None);
    }
    let open =
        |clustered| Node::open_on(config.clone(), memory_bytes, Arc::new(HostDisk), clustered);
    match open(true) {
        Ok((node, ..)) => {
            node.storage().close_store();
            return Ok(None);
        }
        Err(error) if is_undecodable(&error) => {}
        Err(error) => return Err(error.to_string()),
    }
    let (node, ..) = open(false).map_err(|e| e.to_string())?;
    if !node.definitions().has_only_default_content() {
        node.base()
            .readiness()
            .set_not_ready_reason(Some("it is asking the listed nodes".to_owned()));
        return Ok(Some(node));
    }
    node.storage().checkpoint_and_close_store();
    drop(node);
    tracing::info!(
        "this node ran standalone and has only the default user and virtual host; starting as an empty node"
    );
    reset::erase(dir).map_err(|e| e.to_string())?;
    Ok(None)
}
