//! Enforces the virtual host limit `max-bytes`.
//!
//! Each node measures the queue groups that it serves, and sends the figures to its peers. Each
//! node adds up the latest figure of every group, and blocks its own publishers. A group without a
//! leader keeps its last figure, so a failover ends no block. Nothing is stored: a starting node
//! blocks until it has the figures. While no virtual host has the limit, the task has no timer.

mod account;
mod meter;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use leveret_bytes::GroupId;
use leveret_topology::{Name, Topology};
use parking_lot::Mutex;

use self::account::{Account, Figures};
use self::meter::Meter;
use crate::replicas::rpc::kind;
use crate::{Base, Queues};

/// The pause between two measurements.
const INTERVAL: Duration = Duration::from_millis(100);
/// The pause for each queue that has to be visited, if their sum is longer.
const INTERVAL_PER_QUEUE: Duration = Duration::from_micros(10);
/// How long a starting node blocks a virtual host for which it lacks the figure of a group.
const START_TIMEOUT_MS: u64 = 10_000;

/// A virtual host that has the limit.
struct Limited {
    max_bytes: u64,
    /// The size of its retained messages, and of the wills of its sessions.
    stored_bytes: u64,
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

    /// The stored size of the messages of a virtual host, on all nodes. `None` if it is not measured.
    pub fn used(&self, vhost: &str) -> Option<u64> {
        self.accounts.lock().get(vhost).map(Account::used)
    }

    /// Like [`VhostBytes::used`], but a queued message counts only with its body.
    pub fn body_bytes(&self, vhost: &str) -> Option<u64> {
        self.accounts.lock().get(vhost).map(Account::body_bytes)
    }

    /// Why the limit blocks the publishers of a virtual host, if it does.
    pub fn blocked_reason(&self, vhost: &str) -> Option<String> {
        Some(self.base.blocker.vhosts.get(vhost)?.reason.clone())
    }

    /// Measures once, so that the limits hold for the first client. Returns the task that continues
    /// until it is aborted.
    pub fn start(self: Arc<Self>) -> impl Future<Output = ()> {
        let mut meter = Meter::default();
        let mut pause = self.measure(&mut meter, self.base.now_ms() + START_TIMEOUT_MS);
        async move {
            loop {
                match pause {
                    Some(pause) => tokio::time::sleep(pause).await,
                    None => self.base.topology.vhost_limits_changed.notified().await,
                }
                let this = Arc::clone(&self);
                match leveret_host::spawn_blocking(move || (this.measure(&mut meter, 0), meter))
                    .await
                {
                    Ok(next) => (pause, meter) = next,
                    Err(_) => return,
                }
            }
        }
    }

    /// Returns the pause until the next call, or `None` if no virtual host has the limit. A new
    /// account blocks until `await_until_ms` while it lacks a figure.
    fn measure(&self, meter: &mut Meter, await_until_ms: u64) -> Option<Duration> {
        let topology = self.base.topology();
        let (limited, blocker) = (Self::limited_vhosts(&topology), &self.base.blocker);
        let changes = self.base.topology.queue_changes.lock().take();
        let listed = meter.list(&topology, limited.keys(), changes);
        drop(topology);
        let visited = meter.measure(&self.queues).max(listed);
        if !limited.is_empty() {
            self.measure_outboxes();
        }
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
            },
        ) in &limited
        {
            let own = meter.figures(vhost, blocker.vhosts.get(vhost).is_some());
            let (mut accounts, now_ms) = (self.accounts.lock(), self.base.now_ms());
            let account = accounts
                .entry(vhost.clone())
                .or_insert_with(|| Account::new(vhost.clone(), await_until_ms));
            account.configure(*max_bytes, *stored_bytes, meter.groups_of(vhost));
            account.record(&own, blocker, now_ms);
            account.next_round(now_ms);
            let is_due = account.take_report_due(&own, now_ms);
            drop(accounts);
            if is_due && let Some(cluster) = self.queues.cluster() {
                cluster.rpc.broadcast_figures(vhost, &own);
            }
        }
        let queues = u32::try_from(visited).unwrap_or(u32::MAX);
        (!limited.is_empty()).then(|| INTERVAL.max(INTERVAL_PER_QUEUE * queues))
    }

    /// Records and announces the parts of transactions that wait in the outboxes that this node
    /// leads. A part that has not waited for one interval counts only in its queue.
    fn measure_outboxes(&self) {
        let mut sizes = BTreeMap::<(Name, GroupId), u64>::new();
        for ((home, queue), parts) in self.queues.waiting_parts(INTERVAL) {
            if let Some(queue) = self.base.topology().queue_by_id(queue) {
                *sizes.entry((queue.vhost.clone(), home)).or_default() += parts.bytes;
            }
        }
        for ((vhost, home), bytes) in sizes {
            let report = [&bytes.to_le_bytes(), vhost.as_bytes()].concat();
            self.receive_outbox(home, &report);
            if let Some(cluster) = self.queues.cluster() {
                cluster.rpc.broadcast(kind::OUTBOX_BYTES, home, &report);
            }
        }
    }

    /// Handles an `OUTBOX_BYTES` frame. Returns `None` if it is malformed.
    pub(crate) fn receive_outbox(&self, home: GroupId, body: &[u8]) -> Option<()> {
        let (bytes, vhost) = body.split_first_chunk()?;
        if let Some(account) = self.accounts.lock().get_mut(str::from_utf8(vhost).ok()?) {
            account.record_outbox(home, u64::from_le_bytes(*bytes), self.base.now_ms());
        }
        Some(())
    }

    fn limited_vhosts(topology: &Topology) -> BTreeMap<Name, Limited> {
        let limited = topology.vhosts().filter_map(|vhost| {
            let max_bytes = vhost.limits().max_bytes()?;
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
                },
            ))
        });
        limited.collect()
    }

    /// Records a peer's figures of a virtual host.
    pub(crate) fn receive(&self, (vhost, figures): (String, Figures)) {
        if let Some(account) = self.accounts.lock().get_mut(vhost.as_str()) {
            account.record(&figures, &self.base.blocker, self.base.now_ms());
        }
    }
}
