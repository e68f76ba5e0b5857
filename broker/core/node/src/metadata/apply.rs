//! Applies metadata changes to the node: the topology's version, the queue machines and the
//! connections. Queue machines are updated under the metadata lock, so they change in command
//! order.

use leveret_body_store::Tenants;
use leveret_cluster::version::Version;
use leveret_queue::history;
use leveret_topology::{
    Command, DeleteVhost, Destination, Outcome, OwnerId, PutVhost, RestoreHold, SESSION_TAKEN_OVER,
    Topology,
};

use crate::base::topology::settings;
use crate::clients::outbox::{CloseCause, ConsumerCheck, Event};
use crate::{Counts, FollowUp, MetadataLog};

impl MetadataLog {
    pub(crate) fn set_version(&self, topology: &Topology) {
        *self.base.topology.queue_changes.lock() = Default::default();
        self.base.topology.store_version(topology);
        self.base.tracing().sync_firehose(topology);
        self.base.call_views.follow(topology);
        self.base.events.follow(topology);
    }

    /// Like [`Self::set_version`], but visits the virtual hosts only if a firehose has changed.
    pub(super) fn set_version_after(
        &self,
        command: &Command,
        outcome: &Outcome,
        topology: &Topology,
    ) {
        self.base
            .topology
            .record_changes(command, outcome, topology);
        self.update_retries(command, outcome, topology);
        Tenants::of(&self.base.bodies).update(outcome);
        super::dispatch::update(self.base.bodies.dispatch(), outcome, topology);
        if let Command::SetCallView { vhost, .. }
        | Command::DeleteVhost(DeleteVhost { name: vhost }) = command
        {
            self.base.call_views.follow_vhost(topology, vhost);
        }
        match command {
            Command::PutVhost(PutVhost { name, .. })
            | Command::DeleteVhost(DeleteVhost { name, .. })
                if topology.vhost(name).is_some_and(|vhost| vhost.tracing())
                    != self.base.tracing().has_firehose(name) =>
            {
                self.set_version(topology)
            }
            Command::PutVhost(_)
            | Command::DeleteVhost(_)
            | Command::DeclareExchange(_)
            | Command::DeleteExchange(_) => {
                self.base.topology.store_version(topology);
                self.base.events.follow(topology);
            }
            _ => self.base.topology.store_version(topology),
        }
    }

    /// Counts the queues that a command has created and deleted. Only the node that proposed it
    /// does, because reports add up the counters of all nodes.
    pub(super) fn count_churn(&self, outcome: &Outcome) {
        self.base.counters.add(&mut Counts {
            queues_created: outcome.queues_created.len() as u64,
            queues_deleted: outcome.queues_deleted.len() as u64,
            ..Default::default()
        });
    }

    /// Gives the queue machines the settings of the data version, which was `before` until now.
    pub(crate) fn follow_data_version(&self, before: Version) {
        let metadata = self.base.topology.lock_metadata();
        let version = self.base.store.data_version();
        let now_ms = self.base.now_ms();
        let queues = Vec::from_iter(self.base.topology().queues().cloned());
        let mut follow_up = FollowUp::default();
        for queue in queues {
            let new = settings(&queue, version);
            if new != settings(&queue, before)
                && let Some(group) = self.queues.group_handle(queue.group)
            {
                group.update(queue.id, new, now_ms, &mut follow_up);
            }
        }
        drop(metadata);
        self.queues.run_follow_up(follow_up, now_ms);
    }

    /// Creates, updates and removes queue machines to match a metadata change.
    pub(super) fn follow(&self, outcome: &Outcome, follow_up: &mut FollowUp, now_ms: u64) {
        let version = self.base.store.data_version();
        for queue in &outcome.queues_created {
            let (vhost, name) = (&queue.vhost, &queue.name);
            history::report(queue.id, || history::Event::Declared { vhost, name });
            if let Some(group) = self.queues.group_handle(queue.group) {
                group.create(queue.id, settings(queue, version), now_ms, follow_up);
            }
        }
        for change in &outcome.queues_changed {
            if change.before.name != change.after.name {
                // Clients know an ending queue only by its former name.
                history::report(change.before.id, || history::Event::Deleted);
                self.base.connections.queue_deleted(&change.before);
            }
            let old = settings(&change.before, version);
            let new = settings(&change.after, version);
            if old == new && !self.base.bodies.dispatch().was_used() {
                continue;
            }
            if let Some(group) = self.queues.group_handle(change.after.group) {
                group.update(change.after.id, new, now_ms, follow_up);
            }
            if new.durable && !old.durable && !self.queues.is_replicated() {
                self.queues.add_backlog(&change.after);
            }
            if change.after.is_ending() && !self.queues.is_replicated() {
                // If it owes nothing, it is gone before the command is answered.
                follow_up.unused.push(change.after.id);
            }
        }
        for queue in &outcome.queues_deleted {
            history::report(queue.id, || history::Event::Deleted);
            self.base.connections.queue_deleted(queue);
            self.base.tracing().queue_deleted(queue.id, now_ms);
            self.base.bodies.retries().set(queue.id, None);
            self.base.bodies.retries().set_resending(queue.id, false);
            if let Some(group) = self.queues.group_handle(queue.group) {
                group.remove(queue.id, now_ms, follow_up);
            }
            if let Some(cluster) = self.cluster() {
                cluster.groups.forget_moved(queue.id);
            }
        }
    }

    /// Closes the MQTT connections, except `requester`, that have lost the binding of a subscription.
    /// MQTT has no other way to tell a client.
    fn close_unsubscribed(&self, outcome: &Outcome, requester: Option<OwnerId>) {
        let mut owners = Vec::new();
        let topology = self.base.topology();
        for deleted in &outcome.bindings_deleted {
            let id = &deleted.binding.id;
            if let (Destination::Queue(queue), Some(vhost)) =
                (&id.destination, topology.vhost(&deleted.vhost))
            {
                let sessions = vhost.stored().sessions_of(queue);
                let others = sessions.filter(|session| {
                    session.left_ms.is_none() && Some(session.owner) != requester
                });
                owners.extend(others.map(|session| (session.owner, &id.source)));
            }
        }
        drop(topology);
        if owners.is_empty() {
            return;
        }
        let exchange = self.base.config.protocols.mqtt.exchange.as_str();
        owners.retain(|(_, source)| source.as_str() == exchange);
        owners.sort_unstable();
        owners.dedup();
        for connection in owners
            .iter()
            .filter_map(|(owner, _)| self.base.connections.get(*owner))
        {
            let text = "the binding of a subscription was deleted";
            connection
                .outbox
                .push(Event::Close(text.to_owned(), CloseCause::Failure));
        }
    }

    /// Has connections check their consumers of the queues that have got another consumer timeout,
    /// or that may now refuse automatic acks.
    fn check_consumers(&self, outcome: &Outcome) {
        for change in &outcome.queues_changed {
            let (before, after) = (&change.before, &change.after);
            let concurrency = self.base.topology().dispatch(after).key_concurrency;
            let check = |check| self.base.connections.check_consumers_of(after.id, check);
            // A new action gives a timeout to a queue that has none by default.
            let may_gain_timeout = self.base.compatibility().classic_timeout.is_none();
            if may_gain_timeout
                || before.settings.consumer_timeout_ms != after.settings.consumer_timeout_ms
            {
                check(ConsumerCheck::All);
            } else if concurrency.is_some() {
                check(ConsumerCheck::AutomaticAcks);
            }
        }
    }

    /// Has the connections check their permissions again if the command may have withdrawn one.
    fn request_rechecks(&self, command: &Command) {
        let (user, vhost) = match command {
            Command::SetPermissions(set) => (Some(&set.user), Some(&set.vhost)),
            Command::ClearPermissions(clear) => (Some(&clear.user), Some(&clear.vhost)),
            Command::SetTopicPermissions(set) => (Some(&set.user), Some(&set.vhost)),
            Command::PutUser(put) if put.tags.is_some() => (Some(&put.name), None),
            Command::Bind(bind) if bind.is_from_broker_output() => (None, Some(&bind.vhost)),
            Command::SetClusterVersion(_) | Command::SetStandaloneVersion(_) => (None, None),
            _ => return,
        };
        let connections = &self.base.connections;
        // An import sets the permissions of many users who are not connected.
        if user.is_some_and(|user| connections.in_use(user, "").of_user == 0) {
            return;
        }
        for connection in connections.list() {
            if user.is_none_or(|user| connection.user == *user)
                && vhost.is_none_or(|vhost| connection.vhost == *vhost)
            {
                connection.outbox.request_recheck();
            }
        }
    }

    /// Closes the connections of a deleted virtual host or user, and of a virtual host that a
    /// restore holds. Held queues would drop their publishes. Also closes a connection whose stored
    /// session another one has claimed.
    pub(super) fn close_affected_connections(&self, command: &Command, outcome: &Outcome) {
        self.check_consumers(outcome);
        if outcome.changed {
            self.request_rechecks(command);
        }
        if command.is_session_change() {
            self.sessions_changed.notify_one();
            if let Some(displaced) = outcome
                .connection_closed
                .and_then(|id| self.base.connections.get(id))
            {
                displaced.outbox.push(Event::Close(
                    SESSION_TAKEN_OVER.to_owned(),
                    CloseCause::Failure,
                ));
            }
        }
        match command {
            Command::Unbind(unbind) => self.close_unsubscribed(outcome, unbind.connection),
            Command::DeleteExchange(_) => self.close_unsubscribed(outcome, None),
            _ => {}
        }
        if let Some((RestoreHold::Held, vhost)) = RestoreHold::imposed_by(command) {
            self.base.connections.close_where(
                |c| c.vhost == *vhost,
                &format!("vhost '{vhost}' is being restored from a backup"),
                CloseCause::Requested,
            );
        }
        if let Some(vhost) = &outcome.vhost_deleted
            && self.base.connections.in_use("", vhost).in_vhost > 0
        {
            self.base.connections.close_where(
                |c| c.vhost == *vhost,
                &format!(
                    "vhost '{vhost}' is {}",
                    leveret_topology::wording::either("deleted", "down")
                ),
                CloseCause::Failure,
            );
        }
        if let Some(user) = &outcome.user_deleted
            && self.base.connections.in_use(user, "").of_user > 0
        {
            self.base.connections.close_where(
                |c| c.user == *user,
                &format!("user '{user}' is deleted"),
                CloseCause::Failure,
            );
        }
    }
}
