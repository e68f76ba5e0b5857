//! The released paths of membership, placement, upgrades, damage and maintenance.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use leveret_cluster::founding::alone::Replaced;
use leveret_cluster::founding::message::{Joined, Joiner};
use leveret_cluster::identity::Identity;
use leveret_cluster::name::NodeAddress;
use leveret_cluster::reclaim::{ReclaimError, Round};
use leveret_cluster::version::Version;
use leveret_cluster::{LogStore, Recovered};
use leveret_config::{Config, Limit};
use leveret_stats::{DamageReport, JournalSpace, ScrubReport, VersionReport};
use leveret_storage::disk::Disk;
use leveret_topology::{PlacementChange, QueueInfo, Refusal};

use crate::base::data_dir::DataDirError;
use crate::external_commands;
use crate::membership::formation::{ConversionError, JoinError};
use crate::membership::members::{Membership, MembershipError};
use crate::membership::placement::{GrowSelection, LifecycleError, ReplicaError};
use crate::recovery::local_damage::DamageError;
use crate::recovery::peer_repair::{AnswerError, RepairError};
use crate::wiring::cluster_node::ClusterNode;
use crate::{Limits, Maintenance, Node, UpgradeError};

/// Lets `?` turn an error into the text that released functions return.
macro_rules! into_text {
    ($($error:ty),*) => {$(
        impl From<$error> for String {
            fn from(error: $error) -> String {
                error.to_string()
            }
        }
    )*};
}
into_text! { DamageError, DataDirError, UpgradeError, MembershipError, JoinError, ConversionError }
into_text! { AnswerError, RepairError, LifecycleError }

/// Defines functions that call their successors and return an error as text.
macro_rules! with_text {
    ($($($word:ident)+ ($($args:tt)*) -> $ok:ty = $call:expr;)*) => {$(
        pub $($word)+ ($($args)*) -> Result<$ok, String> {
            $call.map_err(String::from)
        }
    )*};
}

type Reply = Result<String, ReplicaError>;

forward! { Node => .monitor();
    pub fn limits() -> Limits;
    pub fn set_memory_high_watermark(limit: Limit);
    pub fn set_disk_free_limit(limit: Limit);
    pub fn journal_space() -> JournalSpace;
}
forward! { Node => .storage();
    pub fn trim_pager();
    pub fn checkpoint() -> Result<Round, ReclaimError>;
    pub fn close_store();
    pub fn checkpoint_and_close_store();
    pub fn memory_breakdown() -> Vec<(&'static str, u64)>;
}
forward! { Node => .damage(); pub fn damage_report() -> DamageReport; }
forward! { Node => .scrubber();
    pub fn resolve_damage();
    pub fn damage_reports() -> Vec<DamageReport>;
    pub fn answer_damage_request(request: &[u8]) -> Option<Vec<u8>>;
}
forward! { Node => .upgrade(); pub fn version_report() -> VersionReport; }
forward! { Node => .replica_commands();
    pub fn grow_replicas(name: &str, which: &GrowSelection, timeout: Duration) -> Reply;
    pub fn add_replica(queue: &QueueInfo, name: &str, timeout: Duration) -> Reply;
    pub fn shrink_replicas(name: &str, timeout: Duration) -> Reply;
    pub fn delete_replica(queue: &QueueInfo, name: &str, timeout: Duration) -> Reply;
    pub fn are_replicas_moving() -> bool;
}

#[doc(hidden)]
impl Node {
    with_text! {
        fn scrub(&self, full_speed: bool) -> ScrubReport = self.scrubber().scrub(full_speed);
        fn acknowledge_damage(&self) -> Vec<DamageReport> = self.scrubber().acknowledge_damage();
        fn finalize_upgrade(&self) -> Version = self.upgrade().finalize_upgrade();
    }
}

#[doc(hidden)]
impl Maintenance {
    pub fn start(node: Arc<Node>) -> std::io::Result<Maintenance> {
        node.start_maintenance()
    }
}

#[doc(hidden)]
impl ClusterNode {
    /// The membership part, which a runtime without a node lacks.
    fn running_membership(&self) -> Result<&Arc<Membership>, &'static str> {
        let parts = self.attached().ok_or("this node is shutting down")?;
        Ok(&parts.membership)
    }

    with_text! {
        async fn admit(&self, joiner: Joiner) -> Joined =
            self.running_membership()?.admit(joiner).await;
        fn forget(&self, name: &str, timeout: Duration) -> () =
            self.running_membership()?.forget_reporting(name, timeout, &|_| Ok(()), &mut Vec::new());
        fn forget_reporting(&self, name: &str, timeout: Duration, losses: &mut Vec<String>) -> () =
            self.running_membership()?.forget_reporting(name, timeout, &|_| Ok(()), losses);
        fn leave(&self, timeout: Duration) -> () = self.running_membership()?.leave(timeout);
    }

    pub fn was_forgotten(&self) -> bool {
        self.running_membership().is_ok_and(|it| it.was_forgotten())
    }

    pub fn stop_as_forgotten(&self) {
        if let Ok(membership) = self.running_membership() {
            membership.stop_as_forgotten();
        }
    }

    pub async fn drive_membership(self: Arc<Self>) {
        if let Ok(membership) = self.running_membership() {
            Arc::clone(membership).drive().await;
        }
    }

    pub fn change_placement(&self, change: PlacementChange) -> Result<(), Refusal> {
        match self.attached() {
            Some(parts) => parts.placement.change_placement(change),
            None => Err(Refusal::precondition("this node is not running")),
        }
    }
}

#[allow(missing_docs)]
pub mod membership {
    pub use crate::membership::members::{FORGOTTEN, completion};
    pub use crate::membership::placement::target_members;
    pub use crate::replicas::groups::directory::{AddressSources, Directory as Membership};
    pub use crate::replicas::groups::member_ids::{current_change, must_not_lead};
    pub use crate::startup::member::host::ClusterHost;

    pub mod generations {
        pub use crate::replicas::groups::generations::Generations;
        pub use crate::replicas::groups::log_reports::{LogReport, LossReports};
        pub use crate::replicas::groups::member_ids::{generation, global_term, lacks_log, member};
        pub use crate::replicas::groups::raft_slot::RaftSlot;
    }

    pub mod force_standalone {
        use super::super::*;
        use crate::membership::members::force_standalone as new;

        with_text! {
            fn prepare(node: &Node) -> () = node.formation().force_standalone();
            fn begin(disk: &dyn Disk, dir: &Path, identity: &mut Identity, store: &LogStore,
                recovered: &mut Recovered) -> bool = new::begin(disk, dir, identity, store, recovered);
            async fn forget_others(cluster: &ClusterNode, disk: &dyn Disk, dir: &Path) -> () =
                cluster.running_membership()?.forget_others(disk, dir).await;
        }
    }

    pub mod grow {
        use super::super::*;

        pub fn close_store(node: &Node) {
            node.formation().close_store()
        }
        with_text! { fn finish(config: &Config) -> () = crate::membership::formation::finish_conversion(config); }

        pub mod listed {
            use super::*;

            pub fn open(config: &Config, memory_bytes: u64) -> Result<Option<Node>, String> {
                Node::open_listed(config, memory_bytes)
            }
            with_text! {
                async fn wait_for_empty_peers(node: &Arc<Node>) -> () =
                    node.formation().wait_for_empty_peers(external_commands(node)).await;
                fn convert(node: &Node) -> () = node.formation().convert();
            }
        }
    }

    pub mod join {
        use super::super::*;
        pub use crate::base::data_dir::join_file::has_joined;
        use crate::base::data_dir::{self, join_file};
        pub use crate::membership::formation::Prepared;

        with_text! {
            fn prepare(node: &Node, target: &str) -> Prepared =
                node.formation().prepare_join(target, None);
            fn prepare_with_port(node: &Node, target: &str, port: Option<u16>) -> Prepared =
                node.formation().prepare_join(target, port);
            fn begin(node: &Node, member: NodeAddress) -> () = node.formation().begin_join(member);
            fn is_member(node: &Node) -> bool = data_dir::is_member_dir(&node.config().node.data_dir);
            fn is_member_dir(dir: &Path) -> bool = data_dir::is_member_dir(dir);
            fn apply(config: &Config) -> Vec<NodeAddress> = join_file::apply(config);
        }
    }

    pub mod replaced {
        use super::super::*;
        use crate::base::data_dir::replaced_file as file;

        pub async fn wait_for_notice(node: &Arc<Node>) -> Replaced {
            node.formation()
                .wait_for_notice(external_commands(node))
                .await
        }
        with_text! {
            fn may_be_member(config: &Config) -> bool = file::may_be_member(config);
            async fn wait_before_first_start(config: &Config) -> () =
                crate::membership::formation::wait_before_first_start(config).await;
            fn mark(node: &Node, notice: &Replaced) -> () = node.formation().mark_replaced(notice);
            fn refusal(node: &Node) -> Option<String> = node.formation().refusal();
            fn unmark(data_dir: &Path) -> bool = file::unmark(data_dir);
        }
    }

    pub mod reset {
        use super::super::*;
        use crate::base::data_dir::reset as new;
        pub use crate::base::data_dir::reset::order;

        with_text! {
            fn check(dir: &Path) -> () = new::check(dir);
            fn apply(dir: &Path) -> bool = new::apply(dir);
            fn has_store(dir: &Path) -> bool = new::has_store(dir);
            fn check_unlocked(dir: &Path) -> () = new::check_unlocked(dir);
        }
    }
}
