//! The changes between a standalone node and a cluster member. Each ends in a restart.
//!
//! - `join` and `join_target` make an empty node a member of another node's cluster.
//! - `grow` makes a node with data the first member of a new cluster.
//! - `discovery` finds the cluster of a node that has no list of nodes.
//! - `listener` answers other nodes while this one is standalone.

pub(crate) mod discovery;
mod error;
pub(crate) mod grow;
mod join;
mod join_target;
pub(crate) mod listener;

use std::sync::Arc;

use crate::base::data_dir::replaced_file;
use crate::membership::members::Membership;
use crate::recovery::local_damage::Damage;
use crate::replicas::mode::MemberPart;
use crate::{AdminLock, Base, Definitions, Queues, Storage};

pub use error::{ConversionError, JoinError};
pub(crate) use grow::listed::report_waiting;
pub(crate) use join::Prepared;

/// Takes this node into a cluster, or makes it a cluster of its own.
pub struct Formation {
    base: Arc<Base>,
    queues: Arc<Queues>,
    definitions: Arc<Definitions>,
    storage: Arc<Storage>,
    damage: Arc<Damage>,
    admin_lock: Arc<AdminLock>,
    membership: MemberPart<Membership>,
}

impl Formation {
    pub(crate) fn new(
        base: Arc<Base>,
        queues: Arc<Queues>,
        definitions: Arc<Definitions>,
        storage: Arc<Storage>,
        damage: Arc<Damage>,
        admin_lock: Arc<AdminLock>,
        membership: MemberPart<Membership>,
    ) -> Arc<Formation> {
        Arc::new(Formation {
            membership,
            base,
            queues,
            definitions,
            storage,
            damage,
            admin_lock,
        })
    }

    /// `force_standalone_boot`: records that this node is to serve its data without the other
    /// members after a restart. Blocks: do not call on a runtime thread.
    ///
    /// # Errors
    /// Returns the reason why that is unsafe or could not be recorded.
    pub fn force_standalone(&self) -> Result<(), JoinError> {
        match (self.membership)() {
            Some(membership) => Ok(membership.force_standalone()?),
            None if replaced_file::unmark(&self.base.config.node.data_dir)? => Ok(()),
            None => Err(JoinError::NotInCluster),
        }
    }
}
