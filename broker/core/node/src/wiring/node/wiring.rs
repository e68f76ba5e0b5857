//! Builds the parts of a node, each from the parts below it.

use std::sync::{Arc, OnceLock};

use leveret_storage::disk::Disk;

use crate::admin::{Admin, Controlled, Observed};
use crate::membership::formation::Formation;
use crate::membership::placement::ReplicaCommands;
use crate::queues::local::QueueGroup;
use crate::recovery::local_damage::{Damage, Scrubber};
use crate::session::Sessions;
use crate::session::peers::ClusterParts;
use crate::tools::messages::Messages;
use crate::wiring::cluster_node::ClusterNode;
use crate::{
    AdminLock, Backup, Base, Definitions, EventExchange, MetadataLog, Node, QueueReports,
    ResourceMonitor, Rules, Storage, Upgrade,
};

impl Node {
    pub(crate) fn new(
        base: Arc<Base>,
        rules: Rules,
        groups: Vec<Arc<QueueGroup>>,
        disk: Arc<dyn Disk>,
    ) -> Node {
        let rules = Arc::new(rules);
        let (metadata, queues) = MetadataLog::new(&base, &rules, groups);
        let definitions = Arc::new(Definitions::new(&base, &rules, &queues, &metadata));
        let incoming = Arc::default();
        let damage = Arc::new(Damage::open(&base, disk));
        let scrubber = Scrubber::new(base.clone(), queues.clone(), damage.clone());
        queues.set_read_repair(Arc::<Scrubber>::downgrade(&scrubber));
        let storage = Storage::new(base.clone(), queues.clone(), metadata.clone());
        let admin_lock = Arc::new(AdminLock::default());
        let formation = Formation::new(
            base.clone(),
            queues.clone(),
            definitions.clone(),
            storage.clone(),
            admin_lock.clone(),
        );
        Node {
            queue_reports: Arc::new(QueueReports::new(&base, &queues)),
            messages: Arc::new(Messages::new(&base, &rules, &queues, &metadata)),
            backup: Arc::new(Backup::new(&base, &queues, &metadata)),
            event_exchange: Arc::new(EventExchange::new(&base, &queues, &metadata, &definitions)),
            sessions: Arc::new(Sessions::new(&base, &rules, &queues, &metadata, &incoming)),
            incoming,
            monitor: ResourceMonitor::new(base.clone()),
            upgrade: Upgrade::new(base.clone(), metadata.clone()),
            replica_commands: ReplicaCommands::new(base.clone()),
            admin: Admin::new(
                base.clone(),
                queues.clone(),
                metadata.clone(),
                formation.clone(),
                admin_lock,
            ),
            formation,
            damage,
            scrubber,
            storage,
            cluster: OnceLock::new(),
            extensions: Default::default(),
            admin_handler: OnceLock::new(),
            base,
            rules,
            queues,
            metadata,
            definitions,
        }
    }

    /// Makes this node a cluster member.
    pub fn set_cluster(&self, cluster: Arc<ClusterNode>) {
        // Called once, before any client is served.
        cluster.attach(
            &self.base,
            &self.queues,
            &self.metadata,
            &self.damage,
            &self.upgrade,
        );
        let (groups, rpc) = (cluster.raft_groups(), cluster.rpc());
        self.storage
            .join(groups, cluster.checkpoints(), cluster.detector());
        self.scrubber.join(groups, rpc, cluster.repair().clone());
        self.upgrade.join(groups, rpc);
        self.replica_commands.join(cluster.placement());
        self.formation.set_membership(cluster.membership());
        self.admin.set_cluster(
            Observed {
                groups: groups.clone(),
                rpc: rpc.clone(),
                holders: cluster.holders().clone(),
                directory: cluster.directory().clone(),
                detector: cluster.detector().clone(),
                majorities: cluster.majorities().clone(),
                leadership: cluster.leadership().clone(),
                degraded: cluster.health().clone(),
            },
            Controlled {
                drainer: cluster.drainer().clone(),
                leadership: cluster.leadership().clone(),
                membership: cluster.membership().clone(),
                mirror_check: cluster.mirror_check().clone(),
            },
        );
        self.sessions.peers.set_cluster(ClusterParts {
            groups: Arc::clone(cluster.raft_groups()),
            rpc: Arc::clone(cluster.rpc()),
            detector: Arc::clone(cluster.detector()),
            leases: Arc::clone(cluster.leases()),
        });
        let _ = self.cluster.set(cluster);
    }
}
