//! Enforces the virtual host limit `max-bytes`.
//!
//! Each node measures the queue groups that it serves, and sends the figures to its peers. Each
//! node adds up the latest figure of every group, and blocks its own publishers. A group without a
//! leader keeps its last figure, so a failover ends no block. Nothing is stored: a starting node
//! blocks until it has the figures. While no virtual host has the limit, the task has no timer.

mod account;
mod codec;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use leveret_cluster::{GroupId, METADATA_GROUP};
use leveret_queue::QueueId;
use leveret_topology::Name;
use parking_lot::Mutex;

use self::account::{Account, Figure, Figures};
use self::codec::{decode, encode};
use crate::queues::GroupHandle;
use crate::replicas::rpc::kind;
use crate::{Base, Queues};

/// The pause between two measurements.
const INTERVAL: Duration = Duration::from_millis(100);
/// The pause for each queue that has to be visited, if their sum is longer.
const INTERVAL_PER_QUEUE: Duration = Duration::from_micros(10);
/// The queues that are measured under one hold of their group's lock.
const SLICE_QUEUES: usize = 1024;
/// How long a starting node blocks a virtual host for which it lacks the figure of a group.
const START_TIMEOUT_MS: u64 = 10_000;
/// The most drained queues that count in one group.
const DRAINED_MAX: usize = 4096;

/// A virtual host that has the limit.
struct Limited {
    max_bytes: u64,
    /// The size of its retained messages, and of the wills of its sessions.
    stored_bytes: u64,
    queues: BTreeMap<GroupId, Vec<QueueId>>,
}

/// Measures the virtual hosts that have the limit `max-bytes`, and blocks those above it.
pub struct VhostBytes {
    base: Arc<Base>,
    queues: Arc<Queues>,
    /// Neither the topology nor a group is locked while this lock is held.
    accounts: Mutex<BTreeMap<Name, Account>>,
}

impl VhostBytes {
    pub(crate) fn new(base: &Arc<Base>, queues: &Arc<Queues>) -> Self {
        VhostBytes {
            base: Arc::clone(base),
            queues: Arc::clone(queues),
            accounts: Mutex::default(),
        }
    }

    /// The bytes of the messages of a virtual host, on all nodes. `None` if it is not measured.
    pub fn used(&self, vhost: &str) -> Option<u64> {
        self.accounts.lock().get(vhost).map(Account::used)
    }

    /// Why the limit blocks the publishers of a virtual host, if it does.
    pub fn blocked_reason(&self, vhost: &str) -> Option<String> {
        Some(self.base.blocker.vhosts.get(vhost)?.reason.clone())
    }

    /// Measures once, so that the limits hold for the first client. Returns the task that continues
    /// until it is aborted.
    pub fn start(self: Arc<Self>) -> impl Future<Output = ()> {
        let mut pause = self.measure(self.base.now_ms() + START_TIMEOUT_MS);
        async move {
            loop {
                match pause {
                    Some(pause) => tokio::time::sleep(pause).await,
                    None => self.base.topology.vhost_limits_changed.notified().await,
                }
                let this = Arc::clone(&self);
                match leveret_host::spawn_blocking(move || this.measure(0)).await {
                    Ok(next) => pause = next,
                    Err(_) => return,
                }
            }
        }
    }

    /// Returns the pause until the next call, or `None` if no virtual host has the limit. A new
    /// account blocks until `await_until_ms` while it lacks a figure.
    fn measure(&self, await_until_ms: u64) -> Option<Duration> {
        let (limited, blocker) = (self.limited_vhosts(), &self.base.blocker);
        self.accounts.lock().retain(|vhost, account| {
            let is_kept = limited.contains_key(vhost);
            if !is_kept {
                account.unblock(blocker);
            }
            is_kept
        });
        for (
            vhost,
            Limited {
                max_bytes,
                stored_bytes,
                queues,
            },
        ) in &limited
        {
            let is_blocked = blocker.vhosts.get(vhost).is_some();
            let served = |(group, ids): (&GroupId, &Vec<QueueId>)| {
                Some((*group, self.measure_group(*group, ids, is_blocked)?))
            };
            let own: Figures = queues.iter().filter_map(served).collect();
            let (mut accounts, now_ms) = (self.accounts.lock(), self.base.now_ms());
            let account = accounts
                .entry(vhost.clone())
                .or_insert_with(|| Account::new(vhost.clone(), await_until_ms));
            account.configure(*max_bytes, *stored_bytes, queues.keys().copied());
            account.record(&own, blocker, now_ms);
            account.next_round(now_ms);
            let is_due = account.take_report_due(&own, now_ms);
            drop(accounts);
            if is_due && let Some(cluster) = self.queues.cluster() {
                let report = encode(vhost, &own);
                (cluster.rpc).broadcast(kind::VHOST_BYTES, METADATA_GROUP, &report);
            }
        }
        let groups = limited.values().flat_map(|vhost| vhost.queues.values());
        let queues = u32::try_from(groups.map(Vec::len).sum::<usize>()).unwrap_or(u32::MAX);
        (!limited.is_empty()).then(|| INTERVAL.max(INTERVAL_PER_QUEUE * queues))
    }

    fn limited_vhosts(&self) -> BTreeMap<Name, Limited> {
        let topology = self.base.topology();
        let limited = topology.vhosts().filter_map(|vhost| {
            let max_bytes = vhost.all_limits().max_bytes()?;
            let mut queues: BTreeMap<_, Vec<_>> = BTreeMap::new();
            for queue in vhost.unsorted_queues() {
                queues.entry(queue.group).or_default().push(queue.id.0);
            }
            let stored = vhost.stored();
            let wills = stored
                .sessions()
                .filter_map(|(_, session)| session.will.as_ref());
            let will_bytes: u64 = wills.map(|will| will.message.body.len() as u64).sum();
            let stored_bytes = stored.retained_size().bytes + will_bytes;
            Some((
                vhost.name().clone(),
                Limited {
                    max_bytes,
                    stored_bytes,
                    queues,
                },
            ))
        });
        limited.collect()
    }

    /// Measures these queues, if this node serves their group.
    fn measure_group(&self, group: GroupId, ids: &[QueueId], is_blocked: bool) -> Option<Figure> {
        let group = self.queues.group_handle(group)?;
        // A node in a minority may have been replaced as leader without knowing it.
        if matches!(group, GroupHandle::Replicated(member) if member.is_cut_off()) {
            return None;
        }
        let mut figure = Figure::default();
        for ids in ids.chunks(SLICE_QUEUES) {
            group.with_machine(|machine| {
                for (id, queue) in ids.iter().filter_map(|id| Some((*id, machine.queue(*id)?))) {
                    let bytes = queue.body_bytes();
                    figure.bytes += bytes;
                    if is_blocked && bytes == 0 && figure.drained.len() < DRAINED_MAX {
                        let depth = queue.depth();
                        let is_drained = depth.consumers > 0 && depth.ready + depth.unacked == 0;
                        figure.drained.extend(is_drained.then_some(id));
                    }
                }
            })?;
        }
        Some(figure)
    }

    /// Handles a peer's `VHOST_BYTES` frame. Returns `None` if it is malformed.
    pub(crate) fn receive(&self, body: &[u8]) -> Option<()> {
        let (vhost, figures) = decode(body)?;
        if let Some(account) = self.accounts.lock().get_mut(vhost) {
            account.record(&figures, &self.base.blocker, self.base.now_ms());
        }
        Some(())
    }
}
