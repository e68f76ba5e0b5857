//! `join_cluster`: turns an empty standalone node into a cluster member.
//!
//! The command writes the member to contact to `cluster/join` in the data directory, and the
//! process restarts. With that file, a node without configured peers starts in cluster mode and
//! uses the file as its peer list. Its standalone data, which holds only the defaults, is removed
//! before that first start.

use leveret_cluster::name::NodeAddress;

use super::join_target::{self, Target};
use crate::base::cluster_config::{PORT_DEFAULT, listed_nodes};
use crate::base::data_dir::{is_member_dir, join_file};
use crate::membership::formation::{Formation, JoinError};

/// The result of [`Formation::prepare_join`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Prepared {
    /// The node may join this member's cluster. Disconnect the clients, then call
    /// [`Formation::begin_join`].
    Member(NodeAddress),
    /// The two nodes are already in the same cluster.
    AlreadyMember,
}

impl Formation {
    /// Checks that this node can join the cluster of `target`, given as `name@host` or
    /// `name@host:port`. Without a port it is looked for on `port`, and then on the default one. A
    /// standalone target becomes the first member of a cluster. Blocks: do not call on a runtime
    /// thread.
    ///
    /// # Errors
    /// Returns the reason why it cannot.
    pub(crate) fn prepare_join(
        &self,
        target: &str,
        port: Option<u16>,
    ) -> Result<Prepared, JoinError> {
        let parse = |port| NodeAddress::parse(target, port);
        let target = parse(PORT_DEFAULT)?;
        let mut addresses = vec![parse(port.unwrap_or(PORT_DEFAULT))?, target.clone()];
        addresses.dedup();
        if let Some(prepared) = self.prepare_as_member(&target) {
            return prepared;
        }
        if target.name.as_str() == self.base.name() {
            return Err(JoinError::JoinsItself);
        }
        if is_member_dir(&self.base.config.node.data_dir)? {
            return Err(JoinError::AwaitsPeers);
        }
        self.check_empty()?;
        let configured = listed_nodes(&self.base.config)?;
        if !configured.is_empty() {
            let known = configured
                .into_iter()
                .find(|known| known.name == target.name);
            let known = known.ok_or_else(|| JoinError::TargetNotListed(target.name.clone()))?;
            addresses = vec![known];
        }
        let Target { address, members } = join_target::contact(&self.base, addresses)?;
        // An earlier join may have completed during that wait.
        if let Some(prepared) = self.prepare_as_member(&target) {
            return prepared;
        }
        if members.iter().any(|name| name.as_str() == self.base.name()) {
            return Err(JoinError::NameInUse(self.base.name().to_string()));
        }
        Ok(Prepared::Member(address))
    }

    /// The result of [`Self::prepare_join`] if this node is a member of a cluster.
    fn prepare_as_member(&self, target: &NodeAddress) -> Option<Result<Prepared, JoinError>> {
        (self.membership)()?;
        let topology = self.base.topology();
        let is_peer = topology.nodes().any(|n| n.name == target.name.as_str());
        Some(if is_peer {
            Ok(Prepared::AlreadyMember)
        } else {
            Err(JoinError::OtherCluster(target.name.clone()))
        })
    }

    /// Records that this node is to join a member's cluster; the process must then restart. Call
    /// after the clients are disconnected, so that the node stays empty.
    ///
    /// # Errors
    /// Returns an error if the node is not empty or the file cannot be written.
    pub fn begin_join(&self, member: NodeAddress) -> Result<(), JoinError> {
        self.check_empty()?;
        if !self.definitions.has_only_default_content() {
            tracing::warn!(
                member = %member.name,
                "join_cluster discards this node's own definitions; its user, exchanges, policies and parameters are replaced by the cluster's"
            );
        }
        Ok(join_file::note(&self.base.config.node.data_dir, &[member])?)
    }

    /// Fails if the node has queues, retained messages, or more than one user or virtual host. A
    /// node with a list of nodes keeps its store across the restart, so it must have nothing.
    fn check_empty(&self) -> Result<(), JoinError> {
        let keeps_data = !self.base.config.cluster.nodes.is_empty()
            && !self.definitions.has_only_default_content();
        let topology = self.base.topology();
        let what = if topology.queues().next().is_some() {
            "queues"
        } else if (topology.vhosts()).any(|vhost| vhost.stored().retained_size().messages > 0) {
            "retained MQTT messages"
        } else if topology.users().count() > 1 {
            "users"
        } else if topology.vhosts().count() > 1 {
            "virtual hosts"
        } else if keeps_data {
            "definitions"
        } else {
            return Ok(());
        };
        Err(JoinError::NotEmpty(what))
    }
}
