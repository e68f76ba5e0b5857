//! The task that looks after stored sessions without a connection: it releases those of lost
//! connections, ends expired ones, and publishes wills.
//!
//! Each node releases the sessions of its own lost connections. The rest is done by the metadata
//! leader. Every step may be repeated, so a new leader needs no state of the old one.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use leveret_amqp_codec::PropertiesRef;
use leveret_amqp_codec::properties::{PropertiesEdit, Property};
use leveret_config::Protocol;
use leveret_queue::NewMessage;
use leveret_topology::{Command, Name, SessionChange, Will};

use super::overdue::Sweeps;
use super::wills::{WillChecks, WillId};
use crate::clients::pending_reply::{PendingReply, Question};
use crate::metadata::restore_hold::is_held;
use crate::queues::OwnMessage;
use crate::queues::route_entries::SeparateEntries;
use crate::session::Sessions;
use crate::session::channel::stored_key;
use crate::{Attributes, CommitPoint, DuplicateChecks, Submission, enqueue_route};

const SCAN_INTERVAL_MS: u64 = 1000;
const RETAINED_SCAN_INTERVAL_MS: u64 = 60_000;
/// How often the task checks on its proposals and publishes.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Limit on the wills in flight, and on the proposals of one scan.
const IN_FLIGHT_MAX: usize = 512;
/// How long a queue recognises a will that the next leader publishes again.
const WILL_WINDOW_MS: u64 = 600_000;

/// The result of [`publish`] on another thread.
type Published = Arc<OnceLock<Option<Vec<CommitPoint>>>>;

struct Reaper {
    parts: Arc<Sessions>,
    proposals: Vec<Arc<PendingReply>>,
    /// The wills in flight, with the commits that they wait for.
    wills: BTreeMap<WillId, Vec<CommitPoint>>,
    /// The wills that are routed beyond the budget. The other wills of their virtual hosts wait.
    costly: Vec<(WillId, Published)>,
    checks: WillChecks,
    sweeps: Sweeps,
    next_scan_ms: u64,
    next_retained_scan_ms: u64,
}

impl Sessions {
    /// Looks after the stored sessions. Never returns.
    pub async fn reap_stored_sessions(self: Arc<Self>) {
        let config = self.base.current_config();
        let is_served = |protocol| config.listener(protocol).is_some();
        if is_served(Protocol::Mqtt) || is_served(Protocol::WebMqtt) {
            tokio::join!(self.pauses.watch(&self.base), self.run_reaper());
        } else {
            self.run_reaper().await;
        }
    }

    async fn run_reaper(self: &Arc<Self>) {
        let mut reaper = Reaper {
            parts: Arc::clone(self),
            proposals: Vec::new(),
            wills: BTreeMap::new(),
            costly: Vec::new(),
            next_scan_ms: 0,
            next_retained_scan_ms: 0,
            checks: WillChecks::default(),
            sweeps: Sweeps::default(),
        };
        loop {
            reaper.proposals.retain(|reply| !reply.is_answered());
            let may_act = reaper.proposals.is_empty()
                && self.metadata.metadata_is_current(self.base.now_ms())
                && self.base.store.journal().has_last_room(0);
            if may_act {
                reaper.step();
            }
            tokio::time::sleep(POLL_INTERVAL).await;
            let changed = self.metadata.sessions_changed.notified();
            if self
                .base
                .topology()
                .vhosts_with_stored_state()
                .next()
                .is_none()
            {
                changed.await;
            } else if !may_act || reaper.is_idle() {
                let wait_ms = if may_act {
                    reaper.next_scan_ms.saturating_sub(self.base.now_ms())
                } else {
                    SCAN_INTERVAL_MS / 20
                };
                let _ = tokio::time::timeout(Duration::from_millis(wait_ms), changed).await;
            }
        }
    }
}

impl Reaper {
    fn is_idle(&self) -> bool {
        self.proposals.is_empty()
            && self.wills.is_empty()
            && self.costly.is_empty()
            && self.checks.is_empty()
    }

    fn step(&mut self) {
        let leads = self.parts.peers.leads_metadata();
        if self.parts.base.now_ms() >= self.next_scan_ms {
            for (vhost, id, change) in self.scan(leads) {
                self.propose(&vhost, &id, change);
            }
            if leads {
                self.sweeps.start_if_due(&self.parts);
            }
        }
        if leads && self.parts.base.store.journal().has_room(0) {
            self.publish_wills();
        } else {
            self.checks = WillChecks::default();
        }
        for (will, published) in std::mem::take(&mut self.costly) {
            match published.get() {
                Some(commits) => self.wills.extend(commits.clone().map(|all| (will, all))),
                None => self.costly.push((will, published)),
            }
        }
        for (will, commits) in std::mem::take(&mut self.wills) {
            if commits.iter().all(|at| self.parts.queues.has_reached(*at)) {
                self.propose(&will.0, &will.1, SessionChange::WillPublished(will.2))
            } else {
                drop(self.wills.insert(will, commits))
            }
        }
    }

    fn propose(&mut self, vhost: &Name, id: &Name, change: SessionChange) {
        let now_ms = self.parts.base.queue_time().now_ms();
        let command = Command::change_session(vhost, id, now_ms, change);
        let reply = PendingReply::new(Question::Proposal, Arc::default());
        if self.parts.metadata.submit_for(&command, &reply).is_none() {
            self.proposals.push(reply);
        }
    }

    /// Returns the changes that are due, with their virtual hosts and client ids.
    fn scan(&mut self, leads: bool) -> Vec<(Name, Name, SessionChange)> {
        let Sessions { base, peers, .. } = &*self.parts;
        let now_ms = base.now_ms();
        let reached_ms = base.queue_time().clock().reached_ms(now_ms);
        let scans_retained = leads && now_ms >= self.next_retained_scan_ms;
        if scans_retained {
            self.next_retained_scan_ms = now_ms + RETAINED_SCAN_INTERVAL_MS;
        }
        let (mut changes, mut wait_ms) = (Vec::new(), SCAN_INTERVAL_MS);
        let topology = base.topology();
        let is_lost = |owner| {
            if peers.is_local(owner) {
                base.connections().get(owner).is_none() && !self.parts.releases.contains(owner)
            } else {
                leads && topology.has_lost_node(owner)
            }
        };
        for vhost in topology
            .vhosts_with_stored_state()
            .filter(|it| !is_held(it))
        {
            let mut retained = vhost.stored().retained_from(Bound::Unbounded);
            if scans_retained && retained.any(|it| it.remaining_ms(reached_ms) == Some(0)) {
                changes.push((
                    vhost.name().clone(),
                    Name::default(),
                    SessionChange::ExpireRetained,
                ));
            }
            for (id, session) in vhost.stored().sessions() {
                let change = match session.deadline_ms().filter(|_| leads) {
                    Some(at_ms) if at_ms <= reached_ms => SessionChange::Expire,
                    Some(at_ms) => {
                        wait_ms = wait_ms.min(at_ms - reached_ms);
                        continue;
                    }
                    None if session.left_ms.is_none() && is_lost(session.owner) => {
                        SessionChange::Release {
                            owner: session.owner,
                            drops_will: false,
                            expiry_s: None,
                        }
                    }
                    None => continue,
                };
                changes.push((vhost.name().clone(), id.clone(), change));
                if changes.len() >= IN_FLIGHT_MAX {
                    return changes;
                }
            }
        }
        self.next_scan_ms = now_ms + wait_ms.max(SCAN_INTERVAL_MS / 10);
        changes
    }

    fn publish_wills(&mut self) {
        let topology = self.parts.base.topology();
        // Clients that connect and fail in a loop must not fill the queues of a blocked host.
        let blocks = &self.parts.base.blocker.vhosts;
        let due = topology
            .vhosts_with_due_wills()
            .filter(|vhost| {
                blocks
                    .get(vhost.name())
                    .is_none_or(|block| !block.is_overrun())
            })
            .filter(|vhost| !is_held(vhost) && !self.has_costly_will(vhost.name()))
            .flat_map(|vhost| {
                // The wills of one virtual host may wait for a backend or a queue group.
                let due = vhost.stored().due_wills().take(IN_FLIGHT_MAX / 2);
                due.map(|((id, owner), will)| {
                    ((vhost.name().clone(), id.clone(), *owner), Arc::clone(will))
                })
            });
        let due = due.filter(|(id, _)| !self.wills.contains_key(id));
        let due: Vec<_> = due
            .take(IN_FLIGHT_MAX.saturating_sub(self.wills.len()))
            .collect();
        drop(topology);
        for (id, will) in self.checks.advance(&self.parts, due) {
            let Some(will) = will else {
                self.wills.insert(id, Vec::new());
                continue;
            };
            if self.has_costly_will(&id.0) {
                continue;
            }
            if let Some(commits) = publish(&self.parts, &id, &will, false) {
                self.wills.insert(id, commits);
                continue;
            }
            let (parts, published) = (Arc::clone(&self.parts), Published::default());
            self.costly.push((id.clone(), Arc::clone(&published)));
            leveret_host::spawn_blocking(move || {
                published.get_or_init(|| publish(&parts, &id, &will, true));
            });
        }
    }

    fn has_costly_will(&self, vhost: &Name) -> bool {
        self.costly.iter().any(|(will, _)| will.0 == *vhost)
    }
}

/// Returns `None` if the will is over budget and not `is_costly`, or if the node stops, as it does
/// when the journal is poisoned. The will then stays stored.
fn publish(
    parts: &Sessions,
    (vhost, _, owner): &WillId,
    will: &Will,
    is_costly: bool,
) -> Option<Vec<CommitPoint>> {
    let Sessions { base, queues, .. } = parts;
    let id = format!("will-{:x}", owner.0).into_bytes();
    let mut edit = PropertiesEdit::new(&will.message.properties).set(Property::MessageId, id);
    if will.message.ttl_ms.is_some() {
        let seconds = base.queue_time().now_ms() / 1000;
        edit = edit.set(Property::Timestamp, seconds.to_be_bytes().to_vec());
    }
    let encoded = edit.to_bytes();
    let (properties, key) = (PropertiesRef::new(&encoded), will.message.key.as_bytes());
    let own = OwnMessage {
        vhost,
        exchange: &will.exchange,
        keys: &[key],
        attributes: &Attributes::new(&properties),
    };
    let (route, checks) = if is_costly {
        own.route_beyond_budget(base)?
    } else {
        own.route_within_budget(base)?
    };
    let checks = DuplicateChecks::with_window(checks.as_deref(), &route, WILL_WINDOW_MS);
    let message = NewMessage {
        exchange: will.exchange.as_bytes(),
        routing_key: stored_key(key),
        properties: &encoded,
        body: &[&will.message.body],
        persistent: properties.is_persistent(),
        expiration_ms: will.message.ttl_ms,
        priority: 0,
        time_ms: base.now_ms(),
    };
    let mut entries = SeparateEntries::default();
    enqueue_route(&mut entries, &route, checks.as_deref(), &message);
    let submit = |(group, _, entry)| {
        let submission = Submission {
            entry: Some(entry),
            settles: &[],
            sync: true,
            is_awaited: false,
        };
        let receipt = queues.submit(group, submission, &Arc::default(), base.now_ms());
        receipt.ok().map(|it| it.commit)
    };
    entries.0.into_iter().map(submit).collect()
}
