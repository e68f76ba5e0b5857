//! Claims a stored session for a connection, saves its progress, and releases it.

use std::borrow::BorrowMut;

use leveret_amqp_codec::ReplyCode;
use leveret_bytes::Location;
use leveret_topology::{
    Name, OwnerId, Permission, RetainedLimits, SessionChange, StoredMessage, StoredSession,
    StoredState, Will, check_exclusive_access,
};

use super::wills::{checks_will_itself, release_with_will, stored_will};
use super::{
    HANDOVER_TIMEOUT_MS, any_session, check_message, client_id, own_session, propose, read,
    retry_soon,
};
use crate::clients::pending_reply::{Answer, Question};
use crate::session::{Channels, ClientSession, Fault, SessionChannel};

/// How long a claim lets the session's connection end by itself. A client that reconnects at once
/// can overtake its own goodbye, which withdraws its will.
const GOODBYE_TIMEOUT_MS: u64 = 100;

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

/// One connection's ownership of the stored session of its client id.
#[derive(Debug, Default)]
pub struct Ownership {
    /// Present from the first attempt at a claim until the release.
    claimed: Option<Claimed>,
}

#[derive(Debug)]
struct Claimed {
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

impl Ownership {
    /// Whether the current request has proposed its claim, so that no check can prevent it.
    pub fn is_claiming(&self, client: &ClientSession) -> bool {
        self.claimed.is_some() && client.request.has_proposed()
    }

    /// Takes the stored session of the connection's client id, and closes the connection that has
    /// it, on any node. The connection must end with [`Ownership::release`].
    ///
    /// # Errors
    /// 403 unless the user may publish the will and configure the session's existing queues.
    pub fn claim(
        &mut self,
        client: &mut ClientSession,
        claim: &Claim,
    ) -> Result<Option<Location>, Fault> {
        if !client.request.has_proposed() {
            client.await_metadata()?;
            check_claim(client, claim)?;
            let previous = any_session(client);
            let until_ms = self
                .claimed
                .as_ref()
                .map_or(client.now_ms + GOODBYE_TIMEOUT_MS, |it| it.until_ms);
            let is_previous_open = previous.as_ref().is_some_and(|it| it.left_ms.is_none());

            self.claimed = Some(Claimed {
                previous: previous.map(|it| it.owner),
                is_previous_open,
                until_ms,
                drops_will: false,
                expiry_s: None,
                dropped_retained: None,
            });
            if is_previous_open && client.now_ms < until_ms {
                return Err(retry_soon(client));
            }
        }
        let previous = self.claimed.as_ref().and_then(|it| it.previous);
        let will = claim.will.as_ref().map(|will| stored_will(client, will));
        let (owner, may_import) = (client.id, !claim.is_clean && any_session(client).is_none());
        let note = |queue| {
            if may_import && client.known_queue(queue).is_some() {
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
        let result = propose(client, || SessionChange::ClaimFrom {
            previous,
            session,
            is_clean: claim.is_clean,
        });
        // Another claim came first. The protocol decides again whether this one is outdated, and
        // the new owner gets no further time to say goodbye.
        let has_lost_race = matches!(&result, Err(it) if it.code == ReplyCode::ResourceLocked);
        if let Some(claimed) = &mut self.claimed {
            claimed.until_ms = client.now_ms
                + if has_lost_race {
                    0
                } else {
                    HANDOVER_TIMEOUT_MS
                };
        }
        if has_lost_race {
            Err(retry_soon(client))
        } else {
            result
        }
    }

    /// Waits after a claim until the previous connection has requeued its deliveries and its will
    /// is published, so that this connection overtakes neither. Waits for 5 s at most.
    pub fn await_handover(&mut self, client: &mut ClientSession) -> Result<(), Fault> {
        let Some(claimed) = self
            .claimed
            .as_ref()
            .filter(|it| client.now_ms < it.until_ms)
        else {
            return Ok(());
        };
        let is_open = match claimed.previous.filter(|_| claimed.is_previous_open) {
            None => false,
            Some(owner) if client.parts.peers.is_local(owner) => {
                client.base.connections().get(owner).is_some()
            }
            Some(owner) => {
                let found = client.ask(Question::Owner, |parts, reply| {
                    parts.peers.find_owner_for(owner, reply)
                })?;
                matches!(found, Answer::Found(true))
            }
        };
        if let Some(claimed) = &mut self.claimed {
            claimed.is_previous_open = is_open;
        }
        let id = client_id(client);
        if is_open || read(client, |it| it.has_due_will(&id)) {
            Err(retry_soon(client))
        } else {
            Ok(())
        }
    }

    /// Stores the session's progress, and messages that have passed
    /// [`check_message`](super::check_message). Also returns whether any may have exceeded the
    /// limits; [`has_retained`](super::has_retained) then says which.
    ///
    /// # Errors
    /// 320 for progress if another connection has the session.
    pub fn save(
        &mut self,
        client: &mut ClientSession,
        progress: Option<&[u64]>,
        retained: &[StoredMessage],
        limits: RetainedLimits,
    ) -> Result<(Option<Location>, bool), Fault> {
        let mut save = None;
        if !client.request.has_proposed() {
            if let Some((new, old)) = progress.zip(own_session(client)) {
                client.check_progress_share(
                    8 * new.len().saturating_sub(old.progress.len()) as u64,
                )?;
            }
            let dropped = read(client, StoredState::dropped_retained);
            let (topology, mut kept) = (client.base.topology(), retained.to_vec());
            let tenant = client.own_tenant(&topology);
            let limits =
                topology.retained_share(&client.principal.vhost, tenant, limits, &mut kept);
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
                progress: progress.map(|it| (client.id, it.to_vec())),
                retained: kept,
                limits,
                keeps_older: true,
            });
        }
        // A repeated request finds its proposal, and builds none.
        let at = propose(client, || save.unwrap_or(SessionChange::Expire))?;
        let dropped = self.claimed.as_ref().and_then(|it| it.dropped_retained);
        Ok((
            at,
            dropped != Some(read(client, StoredState::dropped_retained)),
        ))
    }

    /// Sets how the stored session is released: without its will, or with another expiry.
    pub fn set_goodbye(&mut self, drops_will: bool, expiry_s: Option<u32>) {
        if let Some(claimed) = &mut self.claimed {
            (claimed.drops_will, claimed.expiry_s) = (drops_will, expiry_s);
        }
    }

    fn release_change(&self, client: &ClientSession) -> Option<SessionChange> {
        self.claimed.as_ref().map(|claimed| SessionChange::Release {
            owner: client.id,
            drops_will: claimed.drops_will,
            expiry_s: claimed.expiry_s,
        })
    }

    fn will_to_check(&self, client: &ClientSession) -> Option<Will> {
        let session = self.claimed.as_ref().filter(|it| !it.drops_will);
        let session = session.and_then(|_| own_session(client))?;
        session
            .will
            .as_ref()
            .filter(|it| checks_will_itself(client, it))
            .cloned()
    }

    /// Releases the stored session as a request. The channels must have been released.
    pub fn leave(&mut self, client: &mut ClientSession) -> Result<Option<Location>, Fault> {
        if !client.request.has_proposed() && self.will_to_check(client).is_some() {
            // The release of the connection checks the will first.
            return Ok(None);
        }
        let Some(change) = self.release_change(client) else {
            return Ok(None);
        };
        let at = propose(client, || change)?;
        self.claimed = None;
        Ok(at)
    }

    /// Like [`ClientSession::release`], and also releases the stored session without waiting.
    pub fn release<C: BorrowMut<SessionChannel>>(
        &mut self,
        client: &mut ClientSession,
        channels: &mut Channels<C>,
    ) {
        // After the connection has left the registry, the node would release it with its will.
        client.release_with(channels, |client| {
            if let Some(change) = self.release_change(client) {
                let will = self.will_to_check(client);
                self.claimed = None;
                release_with_will(client, change, will);
            }
        });
    }
}

fn check_claim(client: &mut ClientSession, claim: &Claim) -> Result<(), Fault> {
    if let Some(will) = &claim.will {
        check_message(client, &will.exchange, &will.message)?;
    }
    let vhost = client.principal.vhost.clone();
    let id = client_id(client);
    let previous = any_session(client);
    let will_bytes = |will: Option<&Will>| will.map_or(0, |it| it.message.bytes());
    let (new_bytes, old_bytes) = match &previous {
        Some(it) => (0, will_bytes(it.will.as_ref())),
        None => (id.len() as u64, 0),
    };
    let more = (new_bytes + will_bytes(claim.will.as_ref())).saturating_sub(old_bytes);
    client.check_session_share(more)?;
    if claim.expiry_s > 0 || claim.will.is_some() {
        client.check_session_max_bytes(more)?;
    }
    if !claim.is_clean && previous.is_none_or(|it| it.expiry_s > 0) {
        check_inherited_bindings(client, &claim.queues)?;
    }
    client.check(|topology, actor| {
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

/// Checks the subscriptions that a connection inherits with the queues of a stored session.
fn check_inherited_bindings(client: &mut ClientSession, queues: &[Name]) -> Result<(), Fault> {
    let exchange = &client.parts.protocols().mqtt.exchange;
    let bindings = queues.iter().flat_map(|queue| client.known_bindings(queue));
    let bindings: Vec<_> = bindings.filter(|it| *it.id.source == **exchange).collect();
    client.check_bindings(&bindings)
}

/// The earliest time at which the input of this poll may have arrived. It is earlier than
/// [`ClientSession::polled_ms`] directly after a pause of the process.
pub fn earliest_arrival_ms(client: &ClientSession) -> u64 {
    client.parts.pauses.earliest_arrival_ms(client.now_ms)
}

/// Whether another connection has claimed the session since `arrival_ms`, and may be newer than
/// this one. The connections of one node are numbered in the order of their arrival.
pub fn is_overtaken(client: &ClientSession, arrival_ms: u64) -> bool {
    let since_ms = client.base.queue_time().clock().to_queue(arrival_ms);
    let claimed_ms = read(client, |it| it.claimed_ms(&client_id(client)));
    let is_older = |owner| client.parts.peers.is_local(owner) && owner < client.id;
    claimed_ms.is_some_and(|ms| ms >= since_ms)
        && (any_session(client)).is_some_and(|it| !is_older(it.owner))
}
