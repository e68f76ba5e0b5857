//! The first phase of construction: the parts that every node has, each built from those below it.

use std::sync::{Arc, OnceLock, Weak};

use leveret_storage::disk::Disk;

use crate::admin::Admin;
use crate::membership::formation::Formation;
use crate::membership::placement::ReplicaCommands;
use crate::queues::local::QueueGroup;
use crate::recovery::local_damage::{CopySource, Damage, Scrubber};
use crate::replicas::mode::{MemberPart, Mode};
use crate::session::Sessions;
use crate::tools::calls::Calls;
use crate::tools::messages::Messages;
use crate::wiring::cluster_node::ClusterNode;
use crate::{
    AdminLock, Backup, Base, Definitions, EventExchange, MetadataLog, Node, QueueReports,
    ResourceMonitor, Rules, Storage, Upgrade, VhostBytes,
};

/// Looks up the part that `pick` chooses, once `cluster` is set.
fn member_part<T: ?Sized + 'static>(
    cluster: &Arc<OnceLock<Arc<ClusterNode>>>,
    pick: fn(&ClusterNode) -> Arc<T>,
) -> MemberPart<T> {
    let cluster = Arc::clone(cluster);
    Box::new(move || Some(pick(cluster.get()?)))
}

impl Node {
    pub(crate) fn new(
        base: Arc<Base>,
        mode: Arc<Mode>,
        rules: Rules,
        groups: Vec<Arc<QueueGroup>>,
        disk: Arc<dyn Disk>,
    ) -> Node {
        let (rules, cluster) = (Arc::new(rules), Arc::default());
        let membership = || member_part(&cluster, |it| it.membership().clone());
        let drainer = member_part(&cluster, |it| it.drainer().clone());
        let queue_mover = member_part(&cluster, |cluster| cluster.queue_mover().clone());
        let placement = member_part(&cluster, |it| it.placement().clone());
        let copies = member_part::<dyn CopySource>(&cluster, |it| it.repair().clone());
        let damage = Arc::new(Damage::open(&base, disk));
        // The scrubber holds the queues, which report failed reads back to it.
        let mut lower = None;
        let scrubber = Arc::new_cyclic(|scrubber: &Weak<Scrubber>| {
            let built = MetadataLog::new(&base, &mode, &rules, groups, scrubber.clone());
            let queues = lower.insert(built).1.clone();
            Scrubber::new(base.clone(), mode.clone(), queues, damage.clone(), copies)
        });
        let (metadata, queues) = lower.expect("new_cyclic runs its closure");
        let definitions = Arc::new(Definitions::new(&base, &rules, &queues, &metadata));
        let queue_reports = Arc::new(QueueReports::new(&base, &queues));
        let incoming = Arc::default();
        let storage = Storage::new(base.clone(), mode.clone(), queues.clone(), metadata.clone());
        let admin_lock = Arc::new(AdminLock::default());
        let formation = Formation::new(
            base.clone(),
            queues.clone(),
            definitions.clone(),
            storage.clone(),
            damage.clone(),
            admin_lock.clone(),
            membership(),
        );
        Node {
            messages: Arc::new(Messages::new(
                &base,
                &rules,
                &queues,
                &metadata,
                &queue_reports,
            )),
            queue_reports,
            vhost_bytes: Arc::new(VhostBytes::new(&base, &queues)),
            backup: Arc::new(Backup::new(&base, &queues, &metadata)),
            event_exchange: Arc::new(EventExchange::new(&base, &queues, &metadata, &definitions)),
            calls: Arc::new(Calls::new(&base, &mode)),
            sessions: Arc::new(Sessions::new(
                &base, &mode, &rules, &queues, &metadata, &incoming,
            )),
            incoming,
            monitor: ResourceMonitor::new(base.clone()),
            upgrade: Upgrade::new(base.clone(), mode.clone(), metadata.clone()),
            replica_commands: ReplicaCommands::new(base.clone(), placement),
            admin: Admin::new(
                base.clone(),
                mode.clone(),
                queues.clone(),
                metadata.clone(),
                formation.clone(),
                admin_lock,
                (drainer, membership(), queue_mover),
            ),
            formation,
            damage,
            scrubber,
            storage,
            mode,
            cluster,
            extensions: Default::default(),
            admin_handler: OnceLock::new(),
            base,
            rules,
            queues,
            metadata,
            definitions,
        }
    }
}
