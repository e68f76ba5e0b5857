//! MQTT's stored sessions, wills and retained messages. See `docs/internals/stored-sessions.md`.
//!
//! A connection's [`Ownership`] claims a stored session, saves to it and releases it. The functions
//! here read the stored state of the client's virtual host, or are requests. The `reaper` looks
//! after the sessions that have no connection.

mod claim;
mod overdue;
pub(super) mod pauses;
mod reaper;
mod retained;
mod subscriptions;
pub(super) mod wills;

use std::sync::Arc;
use std::time::Duration;

use leveret_bytes::Location;
use leveret_topology::{
    Command, Name, Permission, Resource, SessionChange, StoredSession, StoredState,
    check_exclusive_access,
};

use super::{ClientSession, Fault};
use crate::clients::pending_reply::{Answer, Question};

pub use self::claim::{Claim, Ownership, earliest_arrival_ms, is_overtaken};
pub use self::retained::{check_message, has_retained, is_retained, retained};
pub use self::subscriptions::SubscriptionChanges;

/// How long a claim waits for the displaced connection's deliveries and will.
const HANDOVER_TIMEOUT_MS: u64 = 5000;

const POLL_INTERVAL: Duration = Duration::from_millis(5);

fn client_id(client: &ClientSession) -> Name {
    client
        .principal
        .client_id
        .as_deref()
        .unwrap_or_default()
        .into()
}

fn read<R: Default>(client: &ClientSession, read: impl FnOnce(&StoredState) -> R) -> R {
    let topology = client.base.topology();
    let vhost = topology.vhost(&client.principal.vhost);
    vhost.map(|it| read(it.stored())).unwrap_or_default()
}

/// The stored session of the connection's client id, whichever connection has it.
pub fn any_session(client: &ClientSession) -> Option<Arc<StoredSession>> {
    read(client, |it| {
        it.session(client.principal.client_id.as_ref()?).cloned()
    })
}

/// The stored session, while this connection has it.
pub fn own_session(client: &ClientSession) -> Option<Arc<StoredSession>> {
    any_session(client).filter(|it| it.is_held_by(client.id))
}

fn propose(
    client: &mut ClientSession,
    change: impl FnOnce() -> SessionChange,
) -> Result<Option<Location>, Fault> {
    let (vhost, id, now_ms) = (
        client.principal.vhost.clone(),
        client_id(client),
        client.queue_time_ms(),
    );
    Ok(client
        .propose_for_outcome(|| Command::change_session(&vhost, &id, now_ms, change()))?
        .1)
}

/// Has the current request repeated from its start in a moment.
fn retry_soon(client: &mut ClientSession) -> Fault {
    client.request.asked.clear();
    let paused = client.ask(Question::Metadata, |_, reply| {
        let reply = Arc::clone(reply);
        leveret_host::spawn(async move {
            tokio::time::sleep(POLL_INTERVAL).await;
            reply.answer(Answer::Ended);
        });
        None
    });
    paused.err().unwrap_or_else(Fault::wait)
}

/// Waits until this node knows that a queue is deleted, and so whether a claim was the cause.
/// The queue's leader may have cancelled a consumer before. Gives up 5 s after `since_ms`.
pub fn await_deletion(client: &mut ClientSession, queue: &str, since_ms: u64) -> Result<(), Fault> {
    if client.now_ms < since_ms + HANDOVER_TIMEOUT_MS && client.known_queue(queue).is_some() {
        Err(retry_soon(client))
    } else {
        Ok(())
    }
}

/// Adds a queue to the stored session, or without a `note` removes it. A queue is deleted when
/// its last session ends or removes it.
pub fn set_queue(
    client: &mut ClientSession,
    queue: &Name,
    note: Option<&str>,
) -> Result<Option<Location>, Fault> {
    let (owner, vhost) = (client.id, client.principal.vhost.clone());
    if note.is_some() && !client.request.has_proposed() {
        client.await_metadata()?;
        let stored = own_session(client);
        if stored.is_some_and(|it| it.queues.iter().all(|(name, _)| name != queue)) {
            client.check_session_share((queue.len() + note.map_or(0, str::len)) as u64)?;
        }
        client.check(|topology, actor| {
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
    propose(client, || {
        SessionChange::SetQueue(owner, queue.clone(), note.map(String::from))
    })
}
