//! Ends the stored sessions that are *overdue*: their clients have been away for longer than the
//! default expiry, and asked for more.
//!
//! An overdue session ends if its queues are empty. Otherwise it is kept until its client's own
//! expiry. A configured expiry applies from a client's next connect, so only the sessions from
//! before it can be overdue.

use std::collections::BTreeSet;
use std::sync::Arc;

use leveret_topology::{Command, Name, OwnerId, QueueInfo, Refusal, SessionChange, StoredSession};
use parking_lot::Mutex;

use crate::clients::pending_reply::Answer;
use crate::metadata::restore_hold::is_held;
use crate::session::Sessions;

/// The default expiry. A shorter configured one does not make a session overdue earlier.
const OVERDUE_S_MIN: u32 = 86_400;
const SWEEP_INTERVAL_MS: u64 = 1000;
/// How long a session counts as having messages. A TTL or an operator may remove them.
const RECHECK_INTERVAL_MS: u64 = 3_600_000;
/// Limit on the sessions whose queues one sweep examines.
const EXAMINED_MAX: usize = 256;

struct Overdue {
    vhost: Name,
    id: Name,
    session: Arc<StoredSession>,
}

/// Runs one sweep at a time, on a thread that may block.
#[derive(Default)]
pub(super) struct Sweeps {
    /// The last connections of the sessions that were found with messages. A running sweep has the
    /// other reference.
    kept: Arc<Mutex<BTreeSet<OwnerId>>>,
    next_ms: u64,
    next_recheck_ms: u64,
}

impl Sweeps {
    /// Only the metadata leader, or a standalone node, calls it.
    pub fn start_if_due(&mut self, parts: &Arc<Sessions>) {
        let now_ms = parts.base.now_ms();
        if now_ms < self.next_ms || Arc::strong_count(&self.kept) > 1 {
            return;
        }
        self.next_ms = now_ms + SWEEP_INTERVAL_MS;
        if now_ms >= self.next_recheck_ms {
            self.next_recheck_ms = now_ms + RECHECK_INTERVAL_MS;
            self.kept.lock().clear();
        }
        let mut overdue = parts.overdue_sessions();
        if overdue.is_empty() {
            return;
        }
        let (parts, kept) = (Arc::clone(parts), Arc::clone(&self.kept));
        leveret_host::spawn_blocking(move || {
            overdue.retain(|next| !kept.lock().contains(&next.session.owner));
            for next in overdue.iter().take(EXAMINED_MAX) {
                match parts.end_if_empty(next) {
                    Some(true) => {}
                    Some(false) => _ = kept.lock().insert(next.session.owner),
                    None => break,
                }
            }
        });
    }
}

impl Sessions {
    fn overdue_sessions(&self) -> Vec<Overdue> {
        let (base, settings) = (&self.base, &self.protocols().mqtt);
        let default_s = settings.max_session_expiry_s.max(OVERDUE_S_MIN);
        let reached_ms = base.queue_time().clock().reached_ms(base.now_ms());
        let latest_ms = reached_ms.saturating_sub(u64::from(default_s) * 1000);
        let (topology, mut overdue) = (base.topology(), Vec::new());
        for vhost in topology
            .vhosts_with_stored_state()
            .filter(|vhost| !is_held(vhost))
        {
            let sessions = vhost.stored().sessions().filter(|(_, session)| {
                session.expiry_s > default_s && session.left_ms.is_some_and(|ms| ms < latest_ms)
            });
            overdue.extend(sessions.map(|(id, session)| Overdue {
                vhost: vhost.name().clone(),
                id: id.clone(),
                session: Arc::clone(session),
            }));
        }
        overdue
    }

    /// The queues that would end with the session. There are none once its client is back.
    fn last_queues(&self, overdue: &Overdue) -> Vec<Arc<QueueInfo>> {
        let topology = self.base.topology();
        let Some(vhost) = topology.vhost(&overdue.vhost) else {
            return Vec::new();
        };
        let is_other = |session: &Arc<StoredSession>| session.owner != overdue.session.owner;
        let names = overdue.session.queues.iter().map(|(name, _)| name);
        names
            .filter(|name| !vhost.stored().sessions_of(name).any(is_other))
            .filter_map(|name| topology.queue(&overdue.vhost, name).cloned())
            .collect()
    }

    /// Returns `None` if a queue's leader does not answer.
    fn count_messages(&self, queues: &[Arc<QueueInfo>]) -> Option<u64> {
        let ready = |queue: &Arc<QueueInfo>| Some(self.queues.counts_and_wait(queue)?.0);
        queues.iter().map(ready).sum()
    }

    /// Returns whether the session was empty, or `None` if a leader does not answer.
    fn end_if_empty(&self, overdue: &Overdue) -> Option<bool> {
        if self.count_messages(&self.last_queues(overdue))? > 0 {
            return Some(false);
        }
        // A message may arrive after the count, so the deletions check again.
        for queue in self.last_queues(overdue) {
            if !self.delete_if_empty(&queue)? {
                return Some(false);
            }
        }
        self.end_session(overdue).then_some(true)
    }

    fn delete_if_empty(&self, queue: &QueueInfo) -> Option<bool> {
        let check = |messages, consumers| match (messages, consumers) {
            (0, 0) => Ok(()),
            _ => Err(Refusal::precondition("the queue is in use")),
        };
        if let Some(deleted) = self.metadata.try_delete_if(queue, true, check) {
            return Some(deleted.is_ok());
        }
        match self.queues.delete_and_wait(queue, true, true)? {
            Answer::Purged(_) => Some(true),
            Answer::Counts(..) => Some(false),
            _ => None,
        }
    }

    /// Returns whether the session has ended. One that its client has resumed meanwhile stays.
    fn end_session(&self, Overdue { vhost, id, session }: &Overdue) -> bool {
        let now_ms = self.base.queue_time().now_ms();
        let end = Command::change_session(vhost, id, now_ms, SessionChange::End(session.owner));
        self.metadata.submit_sessions(&[end]).is_ok()
            && (self.base.topology().vhost(vhost))
                .is_none_or(|host| host.stored().session(id).is_none())
    }
}
