//! The changes of stored sessions and retained messages.

use std::collections::BTreeMap;

use leveret_amqp_codec::ReplyCode;
use serde::{Deserialize, Serialize};

use super::{StoredMessage, StoredSession};
use crate::command::ChangeSession;
use crate::model::{Name, OwnerId};
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::share::Tenant;
use crate::state::{Topology, VHost};

/// Limits on all virtual hosts together. They keep a snapshot well below its limit of 1 GiB.
pub const SESSION_BYTES_MAX: u64 = 128 << 20;
const RETAINED_BYTES_MAX: u64 = 256 << 20;

/// The configured limits on the retained messages of all virtual hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetainedLimits {
    /// The number of messages.
    pub messages: u64,
    /// Their size.
    pub bytes: u64,
}

impl Topology {
    /// The part of `limits` with which a tenant of `vhost` proposes to retain `messages`.
    ///
    /// A new topic gets the tenant's share. A topic that is already retained may use all but the
    /// administrators' part, and at least the present total. A change has only one limit, so if
    /// `messages` has both kinds, this empties the bodies of new topics that exceed the share.
    pub fn retained_share(
        &self,
        vhost: &str,
        tenant: Tenant,
        limits: RetainedLimits,
        messages: &mut [StoredMessage],
    ) -> RetainedLimits {
        let Some(stored) = self.vhost(vhost).map(VHost::stored) else {
            return limits;
        };
        let (mut count, mut bytes) = (self.stored.retained_messages, self.stored.retained_bytes);
        let [share, widest] = [tenant, tenant.without_neighbours()].map(|tenant| {
            let part = |limit, used, own| tenant.ceiling(limit, used, own).max(used).min(limit);
            let own = stored.retained_size();
            RetainedLimits {
                messages: part(limits.messages, count, own.messages),
                bytes: part(limits.bytes.min(RETAINED_BYTES_MAX), bytes, own.bytes),
            }
        });
        let replaces =
            |message: &StoredMessage| !message.body.is_empty() && stored.is_retained(&message.key);
        if !messages.iter().any(replaces) {
            return share;
        }
        // The size of each topic's message after the earlier `messages`.
        let mut topics = BTreeMap::new();
        for message in messages {
            let present = stored.retained.get(&message.key).map(|old| old.bytes());
            let size = topics.entry(message.key.clone()).or_insert(present);
            let old = size.take();
            count -= u64::from(old.is_some());
            bytes -= old.unwrap_or(0);
            if old.is_none() && (count >= share.messages || bytes + message.bytes() > share.bytes) {
                message.body = Vec::new();
            }
            if !message.body.is_empty() {
                count += 1;
                bytes += *size.insert(message.bytes());
            }
        }
        widest
    }
}

/// A change of one session, or of a virtual host's retained messages and wills.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum SessionChange {
    /// Gives the session to a connection, and displaces the one that has it.
    Claim {
        /// The session as it is if none is resumed.
        session: Box<StoredSession>,
        /// Ends an existing session first.
        is_clean: bool,
    },
    /// Stores a session's progress together with retained messages.
    Save {
        /// The progress, which is refused unless that connection has the session.
        progress: Option<(OwnerId, Vec<u64>)>,
        /// A message beyond the limits is not retained.
        retained: Vec<StoredMessage>,
        /// The limits.
        limits: RetainedLimits,
        /// Such a message leaves its topic's older one in place. Needs cluster version 10.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        keeps_older: bool,
    },
    /// Adds a queue with a note to this connection's session, or without a note removes it.
    SetQueue(OwnerId, Name, Option<String>),
    /// Records the end of a connection, unless it has been displaced.
    Release {
        /// The connection.
        owner: OwnerId,
        /// The client has withdrawn its will.
        drops_will: bool,
        /// Replaces the session's expiry.
        expiry_s: Option<u32>,
    },
    /// Makes the will due and ends the session, as far as their times have come.
    Expire,
    /// Removes the retained messages that have expired.
    ExpireRetained,
    /// Removes the due will of this connection, which its queues have committed.
    WillPublished(OwnerId),
    /// A [`SessionChange::Claim`] that is refused with 405 if the session has changed hands since it
    /// was proposed. A claim that a partition has held back then displaces no newer connection.
    /// Needs cluster version 7.
    ClaimFrom {
        /// The session's owner as the proposer knew it, or `None` if there was no session.
        previous: Option<OwnerId>,
        /// The session as it is if none is resumed.
        session: Box<StoredSession>,
        /// Ends an existing session first.
        is_clean: bool,
    },
    /// Ends a session before its expiry, if this connection had it last and has left. Needs cluster
    /// version 10.
    End(OwnerId),
}

/// One change while it is applied.
struct Applying<'a> {
    vhost: &'a mut VHost,
    id: &'a Name,
    now_ms: u64,
    /// See [`Topology::ending_version`].
    ending_version: u16,
    /// The size of the sessions of all virtual hosts.
    session_bytes: u64,
    /// The number and size of the retained messages of the other virtual hosts.
    retained_elsewhere: (u64, u64),
    outcome: Outcome,
}

impl Topology {
    /// A displaced connection is reported as [`Outcome::connection_closed`].
    pub(crate) fn apply_session_change(
        &mut self,
        command: &ChangeSession,
    ) -> Result<Outcome, Refusal> {
        let (ending_version, session_bytes) = (self.ending_version(), self.session_bytes());
        if let Some(vhost) = self.vhosts.get(&command.vhost) {
            self.stored.subtract(vhost);
        }
        let mut applying = Applying {
            id: &command.client_id,
            now_ms: command.now_ms,
            ending_version,
            session_bytes,
            retained_elsewhere: (self.stored.retained_messages, self.stored.retained_bytes),
            vhost: self.expect_vhost_mut(&command.vhost)?,
            outcome: Outcome {
                changed: true,
                ..Outcome::default()
            },
        };
        let result = applying
            .apply(command.change.clone())
            .map(|()| applying.outcome);
        if let Some(vhost) = self.vhosts.get(&command.vhost) {
            self.stored.add(vhost);
        }
        result
    }
}

impl Applying<'_> {
    fn apply(&mut self, change: SessionChange) -> Result<(), Refusal> {
        match change {
            SessionChange::Claim { session, is_clean } => self.claim(*session, is_clean)?,
            SessionChange::ClaimFrom {
                previous,
                session,
                is_clean,
            } => {
                if self.vhost.stored.session(self.id).map(|held| held.owner) != previous {
                    let text = "the session has changed hands since it was claimed";
                    return Err(Refusal::new(ReplyCode::ResourceLocked, text));
                }
                self.claim(*session, is_clean)?;
            }
            SessionChange::Save {
                progress,
                retained,
                limits,
                keeps_older,
            } => {
                if let Some((owner, progress)) = progress {
                    let session = StoredSession {
                        progress,
                        ..self.held_by(owner)?
                    };
                    // Transfers go on for a while after new sessions are refused.
                    self.check_size(&session, SESSION_BYTES_MAX / 4 * 5)?;
                    self.set(Some(session));
                }
                retained
                    .into_iter()
                    .for_each(|message| self.retain(message, limits, keeps_older));
            }
            SessionChange::SetQueue(owner, queue, note) => {
                let mut session = self.held_by(owner)?;
                session.queues.retain(|(name, _)| *name != queue);
                session.queues.extend(note.map(|note| (queue, note)));
                self.check_size(&session, SESSION_BYTES_MAX)?;
                self.set(Some(session));
            }
            SessionChange::Release {
                owner,
                drops_will,
                expiry_s,
            } => {
                if let Ok(mut session) = self.held_by(owner) {
                    session.left_ms = Some(self.now_ms);
                    session.expiry_s = expiry_s.unwrap_or(session.expiry_s);
                    session.will.take_if(|_| drops_will);
                    self.expire(session, false);
                }
            }
            SessionChange::Expire => {
                if let Some(session) = self.session() {
                    self.expire(session, false);
                }
            }
            SessionChange::End(owner) => {
                let is_left = |left: &StoredSession| left.owner == owner && left.left_ms.is_some();
                if let Some(session) = self.session().filter(is_left) {
                    self.expire(session, true);
                }
            }
            SessionChange::ExpireRetained => {
                let stored = &mut self.vhost.stored;
                stored
                    .retained
                    .retain(|_, message| message.remaining_ms(self.now_ms) != Some(0));
                stored.retained_bytes = stored
                    .retained
                    .values()
                    .map(|message| message.bytes())
                    .sum();
            }
            SessionChange::WillPublished(owner) => {
                self.vhost.stored.set_due((self.id.clone(), owner), None)
            }
        }
        Ok(())
    }

    fn session(&self) -> Option<StoredSession> {
        self.vhost
            .stored
            .session(self.id)
            .map(|session| StoredSession::clone(session))
    }

    fn held_by(&self, owner: OwnerId) -> Result<StoredSession, Refusal> {
        let session = self.session().filter(|session| session.is_held_by(owner));
        session.ok_or_else(|| Refusal::new(ReplyCode::ConnectionForced, crate::SESSION_TAKEN_OVER))
    }

    fn check_size(&self, session: &StoredSession, bytes_max: u64) -> Result<(), Refusal> {
        let old = self
            .vhost
            .stored
            .session(self.id)
            .map_or(0, |old| old.bytes(self.id));
        let growth = session.bytes(self.id).saturating_sub(old);
        if growth > 0 && self.session_bytes + growth > bytes_max {
            let text = format!("the stored sessions have reached their limit of {bytes_max} bytes");
            return Err(Refusal::new(ReplyCode::ResourceError, text));
        }
        Ok(())
    }

    fn set(&mut self, session: Option<StoredSession>) {
        let names = session
            .iter()
            .flat_map(|session| &session.queues)
            .map(|(name, _)| name);
        let new_names = names.filter(|name| !self.vhost.stored.has_queue(name));
        let adopted: Vec<_> = new_names
            .filter_map(|name| self.vhost.queues.get(name).cloned())
            .collect();
        for queue in self.vhost.stored.set_session(self.id, session) {
            self.vhost
                .end_queue(&queue, self.ending_version, &mut self.outcome);
        }
        // The session's expiry replaces the `x-expires` of an imported queue.
        for before in adopted {
            let mut after = self.vhost.with_policies(&before);
            after.keep_priority(Some(before.settings.max_priority.unwrap_or(0)));
            if after != *before {
                self.vhost.replace_queue(before, after, &mut self.outcome);
            }
        }
    }

    fn claim(&mut self, mut new: StoredSession, is_clean: bool) -> Result<(), Refusal> {
        self.check_size(&new, SESSION_BYTES_MAX)?;
        if let Some(mut old) = self.session() {
            self.outcome.connection_closed = old.left_ms.is_none().then_some(old.owner);
            old.left_ms.get_or_insert(self.now_ms);
            self.expire(old, is_clean);
        }
        if let Some(old) = self.session() {
            (new.is_resumed, new.queues, new.progress) = (true, old.queues, old.progress);
        } else {
            // Imported definitions have the queues of sessions, and nothing else of them.
            for (queue, _) in &new.queues {
                if is_clean {
                    self.vhost
                        .end_queue(queue, self.ending_version, &mut self.outcome)
                } else {
                    new.is_resumed |= self.vhost.queues.get(queue).is_some()
                }
            }
        }
        self.set(Some(new));
        let claimed_ms = &mut self.vhost.stored.observed.claimed_ms;
        claimed_ms.insert(self.id.clone(), self.now_ms);
        Ok(())
    }

    /// Stores a session without the parts whose time has come. With `is_ended`, that is all of it.
    fn expire(&mut self, mut session: StoredSession, is_ended: bool) {
        let has_come = |time: Option<u64>| is_ended || time.is_some_and(|ms| ms <= self.now_ms);
        let ends = has_come(session.after_leaving(session.expiry_s));
        if has_come(session.deadline_ms())
            && let Some(mut will) = session.will.take()
        {
            will.message.time_ms = self.now_ms;
            if let Some(limits) = will.retain {
                self.retain(will.message.clone(), limits, false);
            }
            self.vhost
                .stored
                .set_due((self.id.clone(), session.owner), Some(will));
        }
        self.set((!ends).then_some(session));
    }

    fn retain(&mut self, message: StoredMessage, limits: RetainedLimits, keeps_older: bool) {
        let (stored, key) = (&mut self.vhost.stored, message.key.clone());
        if message.body.is_empty() {
            return stored.set_retained(&key, None);
        }
        let older_bytes = stored.retained.get(&key).map(|older| older.bytes());
        let (count, bytes) = self.retained_elsewhere;
        let count = count + stored.retained.len() as u64 - u64::from(older_bytes.is_some());
        let bytes = bytes + stored.retained_bytes - older_bytes.unwrap_or(0);
        if count < limits.messages
            && bytes + message.bytes() <= limits.bytes.min(RETAINED_BYTES_MAX)
        {
            return stored.set_retained(&key, Some(message));
        }
        stored.observed.dropped_retained += 1;
        if !keeps_older {
            stored.set_retained(&key, None);
        }
    }
}
