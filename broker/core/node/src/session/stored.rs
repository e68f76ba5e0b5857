//! A client's requests on its stored session and on retained messages. See
//! `docs/internals/stored-sessions.md`.

use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use leveret_amqp_codec::ReplyCode;
use leveret_storage::Location;
use leveret_topology::{
    Binding, Command, Destination, Name, OwnerId, Permission, QueueInfo, Resource, RetainedLimits,
    SessionChange, StoredMessage, StoredSession, StoredState, Will, check_exclusive_access,
};

use super::{ClientSession, Fault};
use crate::clients::pending_reply::{Answer, Question};

/// How long a claim lets the session's connection end by itself. A client that reconnects at once
/// can overtake its own goodbye, which withdraws its will.
const GOODBYE_TIMEOUT_MS: u64 = 100;
/// How long a claim waits for the displaced connection's deliveries and will.
const HANDOVER_TIMEOUT_MS: u64 = 5000;
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A request for the stored session of the connection's client id.
#[derive(Debug)]
pub struct Claim {
    /// An existing session ends first.
    pub is_clean: bool,
    /// Seconds for which the session outlives the connection; `u32::MAX` means forever.
    pub expiry_s: u32,
    /// The connection's will.
    pub will: Option<Will>,
    /// The names of the queues that end with the session.
    pub queues: Vec<Name>,
}

impl Claim {
    /// The note of a queue that existed without a stored session, as one from imported definitions.
    pub const IMPORTED: &str = "imported";
}

/// The connection's hold on a stored session.
#[derive(Debug)]
pub(super) struct Claimed {
    /// The session's previous connection.
    previous: Option<OwnerId>,
    /// That connection may still hold deliveries.
    is_previous_open: bool,
    /// The end of the current wait.
    until_ms: u64,
    drops_will: bool,
    expiry_s: Option<u32>,
    /// The store's count of dropped retained messages before the current save, unless that save
    /// has dropped one itself.
    dropped_retained: Option<u64>,
}

impl ClientSession {
    pub(super) fn stored_id(&self) -> Name {
        self.principal
            .client_id
            .as_deref()
            .unwrap_or_default()
            .into()
    }

    fn read_stored<R: Default>(&self, read: impl FnOnce(&StoredState) -> R) -> R {
        let topology = self.base.topology();
        let vhost = topology.vhost(&self.principal.vhost);
        vhost.map(|it| read(it.stored())).unwrap_or_default()
    }

    /// The stored session of the connection's client id, whichever connection has it.
    pub fn any_stored_session(&self) -> Option<Arc<StoredSession>> {
        self.read_stored(|it| it.session(self.principal.client_id.as_ref()?).cloned())
    }

    /// The stored session, while this connection has it.
    pub fn stored_session(&self) -> Option<Arc<StoredSession>> {
        self.any_stored_session()
            .filter(|it| it.is_held_by(self.id))
    }

    fn change_stored(
        &mut self,
        change: impl FnOnce() -> SessionChange,
    ) -> Result<Option<Location>, Fault> {
        let (vhost, id, now_ms) = (
            self.principal.vhost.clone(),
            self.stored_id(),
            self.queue_time_ms(),
        );
        Ok(self
            .propose_for_outcome(|| Command::change_session(&vhost, &id, now_ms, change()))?
            .1)
    }

    /// Has the current request repeated from its start in a moment.
    fn retry_soon(&mut self) -> Fault {
        self.asked.clear();
        let paused = self.ask(Question::Metadata, |_, reply| {
            let reply = Arc::clone(reply);
            leveret_host::spawn(async move {
                tokio::time::sleep(POLL_INTERVAL).await;
                reply.answer(Answer::Ended);
            });
            None
        });
        paused.err().unwrap_or_else(Fault::wait)
    }

    /// Whether the current request has proposed its claim, so that no check can prevent it.
    pub fn is_claiming(&self) -> bool {
        self.claimed.is_some() && self.has_proposed()
    }

    /// The earliest time at which the input of this poll may have arrived. It is earlier than
    /// [`ClientSession::polled_ms`] directly after a pause of the process.
    pub fn earliest_arrival_ms(&self) -> u64 {
        self.parts.pauses.earliest_arrival_ms(self.now_ms)
    }

    /// Whether another connection has claimed the session since `arrival_ms`, and may be newer than
    /// this one. The connections of one node are numbered in the order of their arrival.
    pub fn is_overtaken(&self, arrival_ms: u64) -> bool {
        let since_ms = self.base.queue_time().clock().to_queue(arrival_ms);
        let claimed_ms = self.read_stored(|it| it.claimed_ms(&self.stored_id()));
        let is_older = |owner| self.parts.peers.is_local(owner) && owner < self.id;
        claimed_ms.is_some_and(|ms| ms >= since_ms)
            && (self.any_stored_session()).is_some_and(|it| !is_older(it.owner))
    }

    /// Checks that a channel may have this many consumers.
    pub fn check_consumer_count(&self, count: usize) -> Result<(), Fault> {
        match self.parts.rules.restrictions().counts.consumers {
            Some(limit) if count as u64 > limit => {
                let text = format!("reached maximum ({limit}) of consumers per channel");
                Err(Fault::new(ReplyCode::NotAllowed, text))
            }
            _ => Ok(()),
        }
    }

    /// Takes the stored session of the connection's client id, and closes the connection that has
    /// it, on any node. The session is released with this connection.
    ///
    /// # Errors
    /// 403 unless the user may publish the will and configure the session's existing queues.
    pub fn claim_stored(&mut self, claim: &Claim) -> Result<Option<Location>, Fault> {
        if !self.has_proposed() {
            self.await_metadata()?;
            self.check_claim(claim)?;
            let previous = self.any_stored_session();
            let until_ms = self
                .claimed
                .as_ref()
                .map_or(self.now_ms + GOODBYE_TIMEOUT_MS, |it| it.until_ms);
            let is_previous_open = previous.as_ref().is_some_and(|it| it.left_ms.is_none());

            self.claimed = Some(Box::new(Claimed {
                previous: previous.map(|it| it.owner),
                is_previous_open,
                until_ms,
                drops_will: false,
                expiry_s: None,
                dropped_retained: None,
            }));
            if is_previous_open && self.now_ms < until_ms {
                return Err(self.retry_soon());
            }
        }
        let previous = self.claimed.as_ref().and_then(|it| it.previous);
        let will = claim.will.as_ref().map(|will| self.stored_will(will));
        let (owner, may_import) = (
            self.id,
            !claim.is_clean && self.any_stored_session().is_none(),
        );
        let note = |queue| {
            if may_import && self.known_queue(queue).is_some() {
                Claim::IMPORTED.to_owned()
            } else {
                String::new()
            }
        };
        let queues = claim
            .queues
            .iter()
            .map(|it| (it.clone(), note(it.as_str())))
            .collect();
        let session = Box::new(StoredSession {
            owner,
            left_ms: None,
            expiry_s: claim.expiry_s,
            is_resumed: false,
            will,
            queues,
            progress: Vec::new(),
        });
        let result = self.change_stored(|| SessionChange::ClaimFrom {
            previous,
            session,
            is_clean: claim.is_clean,
        });
        // Another claim came first. The protocol decides again whether this one is outdated, and
        // the new owner gets no further time to say goodbye.
        let has_lost_race = matches!(&result, Err(it) if it.code == ReplyCode::ResourceLocked);
        if let Some(claimed) = &mut self.claimed {
            claimed.until_ms = self.now_ms
                + if has_lost_race {
                    0
                } else {
                    HANDOVER_TIMEOUT_MS
                };
        }
        if has_lost_race {
            Err(self.retry_soon())
        } else {
            result
        }
    }

    fn check_claim(&mut self, claim: &Claim) -> Result<(), Fault> {
        if let Some(will) = &claim.will {
            self.check_message(&will.exchange, &will.message)?;
        }
        let vhost = self.principal.vhost.clone();
        let id = self.stored_id();
        let previous = self.any_stored_session();
        let will_bytes = |will: Option<&Will>| will.map_or(0, |it| it.message.bytes());
        let (new_bytes, old_bytes) = match &previous {
            Some(it) => (0, will_bytes(it.will.as_ref())),
            None => (id.len() as u64, 0),
        };
        let more = (new_bytes + will_bytes(claim.will.as_ref())).saturating_sub(old_bytes);
        self.check_session_share(more)?;
        if claim.expiry_s > 0 || claim.will.is_some() {
            self.check_session_max_bytes(more)?;
        }
        if !claim.is_clean && previous.is_none_or(|it| it.expiry_s > 0) {
            self.check_inherited_bindings(&claim.queues)?;
        }
        self.check(|topology, actor| {
            let session = topology.expect_vhost(&vhost)?.stored().session(&id);
            // The end of the session can also delete the queues that it shares with others.
            let stored = session.iter().flat_map(|it| &it.queues).map(|it| &it.0);
            let mut existing = stored
                .filter(|it| !claim.queues.contains(it))
                .chain(&claim.queues)
                .filter_map(|it| topology.queue(&vhost, it));
            existing.try_for_each(|queue| {
                topology.check_permission(actor, queue.resource(), Permission::Configure)?;
                // Only the session's own connection loses an exclusive queue to a claim.
                check_exclusive_access(queue, session.map(|it| it.owner))
            })
        })
    }

    /// Waits after a claim until the previous connection has requeued its deliveries and its will
    /// is published, so that this connection overtakes neither. Waits for 5 s at most.
    pub fn await_handover(&mut self) -> Result<(), Fault> {
        let Some(claimed) = self.claimed.as_ref().filter(|it| self.now_ms < it.until_ms) else {
            return Ok(());
        };
        let is_open = match claimed.previous.filter(|_| claimed.is_previous_open) {
            None => false,
            Some(owner) if self.parts.peers.is_local(owner) => {
                self.base.connections().get(owner).is_some()
            }
            Some(owner) => {
                let found = self.ask(Question::Owner, |parts, reply| {
                    parts.peers.find_owner_for(owner, reply)
                })?;
                matches!(found, Answer::Found(true))
            }
        };
        if let Some(claimed) = &mut self.claimed {
            claimed.is_previous_open = is_open;
        }
        let id = self.stored_id();
        if is_open || self.read_stored(|it| it.has_due_will(&id)) {
            Err(self.retry_soon())
        } else {
            Ok(())
        }
    }

    /// Waits until this node knows that a queue is deleted, and so whether a claim was the cause.
    /// The queue's leader may have cancelled a consumer before. Gives up 5 s after `since_ms`.
    pub fn await_deletion(&mut self, queue: &str, since_ms: u64) -> Result<(), Fault> {
        if self.now_ms < since_ms + HANDOVER_TIMEOUT_MS && self.known_queue(queue).is_some() {
            Err(self.retry_soon())
        } else {
            Ok(())
        }
    }

    /// Checks that the user may publish a message, which is a precondition of retaining it.
    pub fn check_message(&mut self, exchange: &str, message: &StoredMessage) -> Result<(), Fault> {
        self.check_body_size(message.body.len() as u64)?;
        self.await_metadata()?;
        let (vhost, key) = (self.principal.vhost.clone(), message.key.as_bytes());
        self.check(|topology, actor| {
            let exchange = topology.check_publish(actor, &vhost, exchange, key)?;
            topology.check_routing_key(actor, exchange.resource(), key)
        })
    }

    /// Stores the session's progress, and messages that have passed
    /// [`ClientSession::check_message`]. Also returns whether any may have exceeded the limits;
    /// [`ClientSession::has_retained`] then says which.
    ///
    /// # Errors
    /// 320 for progress if another connection has the session.
    pub fn save_stored(
        &mut self,
        progress: Option<&[u64]>,
        retained: &[StoredMessage],
        limits: RetainedLimits,
    ) -> Result<(Option<Location>, bool), Fault> {
        let mut save = None;
        if !self.has_proposed() {
            if let Some((new, old)) = progress.zip(self.stored_session()) {
                self.check_progress_share(8 * new.len().saturating_sub(old.progress.len()) as u64)?;
            }
            let dropped = self.read_stored(StoredState::dropped_retained);
            let (topology, mut kept) = (self.base.topology(), retained.to_vec());
            let tenant = self.own_tenant(&topology);
            let limits = topology.retained_share(&self.principal.vhost, tenant, limits, &mut kept);
            drop(topology);
            // A message beyond the share must not clear a topic that another client has just set.
            let mut given = retained.iter();
            kept.retain(|own| {
                given
                    .next()
                    .is_some_and(|given| given.body.len() == own.body.len())
            });
            let is_whole = kept.len() == retained.len();
            if let Some(claimed) = &mut self.claimed {
                claimed.dropped_retained = is_whole.then_some(dropped);
            }
            save = Some(SessionChange::Save {
                progress: progress.map(|it| (self.id, it.to_vec())),
                retained: kept,
                limits,
                keeps_older: true,
            });
        }
        // A repeated request finds its proposal, and builds none.
        let at = self.change_stored(|| save.unwrap_or(SessionChange::Expire))?;
        let dropped = self.claimed.as_ref().and_then(|it| it.dropped_retained);
        Ok((
            at,
            dropped != Some(self.read_stored(StoredState::dropped_retained)),
        ))
    }

    /// Whether this very message is the retained one of its topic.
    pub fn has_retained(&self, message: &StoredMessage) -> bool {
        self.read_stored(|stored| {
            let mut later = stored.retained_from(Bound::Included(message.key.as_str()));
            later.next().is_some_and(|found| **found == *message)
        })
    }

    /// Adds a queue to the stored session, or without a `note` removes it. A queue is deleted when
    /// its last session ends or removes it.
    pub fn set_stored_queue(
        &mut self,
        queue: &Name,
        note: Option<&str>,
    ) -> Result<Option<Location>, Fault> {
        let (owner, vhost) = (self.id, self.principal.vhost.clone());
        if note.is_some() && !self.has_proposed() {
            self.await_metadata()?;
            let stored = self.stored_session();
            if stored.is_some_and(|it| it.queues.iter().all(|(name, _)| name != queue)) {
                self.check_session_share((queue.len() + note.map_or(0, str::len)) as u64)?;
            }
            self.check(|topology, actor| {
                topology.check_permission(
                    actor,
                    Resource::queue(&vhost, queue),
                    Permission::Configure,
                )?;
                topology
                    .queue(&vhost, queue)
                    .map_or(Ok(()), |it| check_exclusive_access(it, None))
            })?;
        }
        self.change_stored(|| SessionChange::SetQueue(owner, queue.clone(), note.map(String::from)))
    }

    /// Sets how the stored session is released: without its will, or with another expiry.
    pub fn set_goodbye(&mut self, drops_will: bool, expiry_s: Option<u32>) {
        if let Some(claimed) = &mut self.claimed {
            (claimed.drops_will, claimed.expiry_s) = (drops_will, expiry_s);
        }
    }

    fn release_change(&self) -> Option<SessionChange> {
        self.claimed.as_ref().map(|claimed| SessionChange::Release {
            owner: self.id,
            drops_will: claimed.drops_will,
            expiry_s: claimed.expiry_s,
        })
    }

    fn will_to_check(&self) -> Option<Will> {
        let session = self.claimed.as_ref().filter(|it| !it.drops_will);
        let session = session.and_then(|_| self.stored_session())?;
        session
            .will
            .as_ref()
            .filter(|it| self.checks_will_itself(it))
            .cloned()
    }

    /// Releases the stored session as a request. The channels must have been released.
    pub fn leave_stored(&mut self) -> Result<Option<Location>, Fault> {
        if !self.has_proposed() && self.will_to_check().is_some() {
            // The release of the connection checks the will first.
            return Ok(None);
        }
        let Some(change) = self.release_change() else {
            return Ok(None);
        };
        let at = self.change_stored(|| change)?;
        self.claimed = None;
        Ok(at)
    }

    /// Releases the stored session without waiting. This must precede the connection's removal
    /// from the registry, after which the node would release it with its will.
    pub(super) fn release_stored(&mut self) {
        if let Some(change) = self.release_change() {
            let will = self.will_to_check();
            self.claimed = None;
            self.release_with_will(change, will);
        }
    }

    /// Up to `max` retained messages whose keys start with `prefix` and follow `after`, in the
    /// order of their keys. A client may see only those that match one of its bindings.
    pub fn retained(
        &self,
        prefix: &str,
        after: Option<&str>,
        max: usize,
    ) -> Vec<Arc<StoredMessage>> {
        self.read_stored(|stored| {
            let found =
                stored.retained_from(after.map_or(Bound::Included(prefix), Bound::Excluded));
            found
                .take_while(|it| it.key.starts_with(prefix))
                .take(max)
                .cloned()
                .collect()
        })
    }

    /// Whether a message is retained under this key. It may have expired.
    pub fn is_retained(&self, key: &str) -> bool {
        self.read_stored(|stored| stored.is_retained(key))
    }

    /// A queue of the virtual host, as far as this node knows it.
    pub fn known_queue(&self, name: &str) -> Option<Arc<QueueInfo>> {
        self.base
            .topology()
            .queue(&self.principal.vhost, name)
            .cloned()
    }

    /// The bindings of a queue, as far as this node knows them.
    pub fn known_bindings(&self, queue: &Name) -> Vec<Arc<Binding>> {
        let (topology, queue) = (self.base.topology(), Destination::Queue(queue.clone()));
        topology
            .vhost(&self.principal.vhost)
            .map(|it| it.bindings_to(&queue))
            .unwrap_or_default()
    }

    /// Like [`ClientSession::known_bindings`], for one routing key.
    pub fn known_bindings_with_key(&self, queue: &Name, key: &str) -> Vec<Arc<Binding>> {
        let (topology, queue) = (self.base.topology(), Destination::Queue(queue.clone()));
        let vhost = topology.vhost(&self.principal.vhost);
        vhost.map_or_else(Vec::new, |it| it.bindings_with_key(&queue, key))
    }

    /// The virtual host to which the global parameter `mapping` assigns `key`.
    pub fn mapped_vhost(&self, mapping: &str, key: &str) -> Option<Name> {
        Some(
            self.base
                .topology()
                .global_parameter(mapping)?
                .get(key)?
                .as_str()?
                .into(),
        )
    }

    /// The time by which messages age, at the current poll.
    pub fn queue_time_ms(&self) -> u64 {
        self.base.queue_time().clock().to_queue(self.now_ms)
    }
}
