//! The bytes of one virtual host that has the limit, and the decision to block its publishers.

use std::sync::Arc;

use leveret_bytes::GroupId;
use leveret_topology::Name;
use litemap::LiteMap;

use crate::base::alarms::Blocker;
use crate::base::alarms::vhosts::{ALLOWANCE_BYTES, Growth, VhostBlock};
pub(super) use crate::replicas::rpc::{Figure, Figures};

/// Unchanged figures are sent again after this time, for a peer that has missed them.
const REPORT_INTERVAL_MS: u64 = 500;
/// The time that the publishes in flight at the start of a block get to reach their queues.
const IN_FLIGHT_MS: u64 = 1000;
/// The shortest time between two warnings. A slow consumer ends and starts blocks more often.
const WARNING_INTERVAL_MS: u64 = 60_000;
/// The figure of an outbox counts for this long. It is sent with each measurement unless it is 0.
const OUTBOX_FIGURE_MS: u64 = 1500;
/// A block is overrun when the usage is this far above twice its peak. Results that wait for the
/// acks of their inputs can at most double the usage.
const OVERRUN_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    /// The virtual host is above this limit.
    Above(u64),
    /// The node has just started, and lacks the figure of a group.
    Unmeasured,
}

struct Blocked {
    cause: Cause,
    block: Arc<VhostBlock>,
    since_ms: u64,
    /// The usage up to which consumers' connections get new allowances.
    ceiling: u64,
    is_logged: bool,
}

pub(super) struct Account {
    vhost: Name,
    max_bytes: u64,
    /// The latest figure of each group in which the virtual host has a queue.
    groups: LiteMap<GroupId, Option<Figure>>,
    /// The size of its transactions' parts that wait in each group's outbox, and the time of that
    /// figure.
    outboxes: LiteMap<GroupId, (u64, u64)>,
    /// The size of its retained messages and wills.
    stored_bytes: u64,
    /// Until this time, a missing figure blocks the publishers.
    await_until_ms: u64,
    blocked: Option<Blocked>,
    reported: Figures,
    next_report_ms: u64,
    next_warning_ms: u64,
}

impl Account {
    pub(super) fn new(vhost: Name, await_until_ms: u64) -> Account {
        Account {
            vhost,
            max_bytes: u64::MAX,
            groups: LiteMap::new(),
            outboxes: LiteMap::new(),
            stored_bytes: 0,
            await_until_ms,
            blocked: None,
            reported: Figures::new(),
            next_report_ms: 0,
            next_warning_ms: 0,
        }
    }

    /// The stored size that the limit applies to.
    pub(super) fn used(&self) -> u64 {
        let figures = self.groups.values().flatten();
        figures.fold(self.body_bytes(), |sum, figure| {
            sum.saturating_add(figure.overhead)
        })
    }

    /// [`Account::used`] without the overhead of the queued messages.
    pub(super) fn body_bytes(&self) -> u64 {
        let figures = self.groups.values().flatten();
        let waiting = self.outboxes.values().map(|(bytes, _)| *bytes);
        let outside = waiting.fold(self.stored_bytes, u64::saturating_add);
        figures.fold(outside, |sum, figure| sum.saturating_add(figure.bytes))
    }

    /// Sets the limit, the bytes outside queues, and the groups that count.
    pub(super) fn configure(
        &mut self,
        max_bytes: u64,
        stored_bytes: u64,
        groups: impl Iterator<Item = GroupId>,
    ) {
        (self.max_bytes, self.stored_bytes) = (max_bytes, stored_bytes);
        let with_figure = |group| (group, self.groups.remove(&group).flatten());
        self.groups = groups.map(with_figure).collect();
    }

    /// Takes the figure of an outbox. It counts from the next [`Account::record`] on.
    pub(super) fn record_outbox(&mut self, group: GroupId, bytes: u64, now_ms: u64) {
        self.outboxes.insert(group, (bytes, now_ms));
    }

    /// Takes new figures, and starts or ends the block.
    pub(super) fn record(&mut self, figures: &Figures, blocker: &Blocker, now_ms: u64) {
        for (group, new) in figures {
            if let Some(figure) = self.groups.get_mut(group) {
                *figure = Some(new.clone());
            }
        }
        self.outboxes
            .retain(|_, (_, at_ms)| now_ms < *at_ms + OUTBOX_FIGURE_MS);
        if self.groups.values().all(Option::is_some) {
            self.await_until_ms = 0;
        }
        let cause = if self.used() > self.max_bytes {
            Some(Cause::Above(self.max_bytes))
        } else {
            (now_ms < self.await_until_ms).then_some(Cause::Unmeasured)
        };
        match cause {
            Some(cause) => self.block(cause, blocker, now_ms),
            None => self.unblock(blocker),
        }
    }

    fn block(&mut self, cause: Cause, blocker: &Blocker, now_ms: u64) {
        let (vhost, used) = (&self.vhost, self.used());
        let is_logged = self.blocked.as_ref().is_some_and(|block| block.is_logged);
        self.blocked.take_if(|block| block.cause != cause);
        let blocked = self.blocked.get_or_insert_with(|| {
            let block = VhostBlock::new(match cause {
                Cause::Above(max) => format!("vhost is above its limit max-bytes ({max})"),
                Cause::Unmeasured => "vhost has the limit max-bytes and is not measured yet".into(),
            });
            blocker.set_vhost_block(vhost, Some(Arc::clone(&block)));
            Blocked {
                cause,
                block,
                since_ms: now_ms,
                ceiling: used,
                is_logged,
            }
        });
        if !is_logged && cause != Cause::Unmeasured && now_ms >= self.next_warning_ms {
            blocked.is_logged = true;
            self.next_warning_ms = now_ms + WARNING_INTERVAL_MS;
            tracing::warn!(
                %vhost,
                bytes = used,
                max_bytes = self.max_bytes,
                "a virtual host is above its limit max-bytes; its publishers are blocked and its \
                 messages are kept. Consume or purge its queues, or raise the limit"
            );
        }
    }

    /// Ends the block, if there is one.
    pub(super) fn unblock(&mut self, blocker: &Blocker) {
        let Some(blocked) = self.blocked.take() else {
            return;
        };
        blocker.set_vhost_block(&self.vhost, None);
        if blocked.is_logged {
            tracing::info!(vhost = %self.vhost, "max-bytes no longer blocks a virtual host");
        }
    }

    /// Tells the block how far the usage has grown during it, and which queues are drained.
    pub(super) fn next_round(&mut self, now_ms: u64) {
        let used = self.used();
        let Some(blocked) = &mut self.blocked else {
            return;
        };
        let grown = used.saturating_sub(blocked.ceiling);
        let growth = if now_ms < blocked.since_ms + IN_FLIGHT_MS {
            blocked.ceiling = blocked.ceiling.max(used);
            Growth::Unknown
        } else if grown < ALLOWANCE_BYTES as u64 {
            Growth::Small
        } else if grown < blocked.ceiling.saturating_add(OVERRUN_BYTES) {
            Growth::Large
        } else {
            Growth::Overrun
        };
        let drained = self
            .groups
            .values()
            .flatten()
            .flat_map(|figure| &figure.drained);
        blocked.block.next_round(growth, drained.copied().collect());
    }

    /// Whether the peers must be sent this node's figures now.
    pub(super) fn take_report_due(&mut self, own: &Figures, now_ms: u64) -> bool {
        let is_due = *own != self.reported || now_ms >= self.next_report_ms;
        if is_due {
            self.reported.clone_from(own);
            self.next_report_ms = now_ms + REPORT_INTERVAL_MS;
        }
        is_due && !own.is_empty()
    }
}
