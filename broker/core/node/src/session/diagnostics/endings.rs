//! Reports to the node's [log of refusals](leveret_net::RefusalLog) what the broker ends for a
//! client, and decides which of these endings are routine.

use std::time::Duration;

use leveret_calls::is_routine_missing_exchange;
use leveret_net::{Ending, Refused};
use leveret_topology::Name;

use crate::clients::outbox::CloseCause;
use crate::session::{ClientSession, Lifecycle};

/// Limit on the remembered deletions of one connection.
const DELETIONS_MAX: usize = 64;
/// The consumers and links of a deleted queue have ended after this time.
const DELETION_MS: u64 = 10_000;

/// What a session remembers for the log.
#[derive(Debug, Default)]
pub(in crate::session) struct Endings {
    /// The log has the reason for the connection's end.
    is_close_logged: bool,
    /// The log says that a durable declare of this connection has found a non-durable queue.
    pub warned_not_durable: bool,
    /// The queues that the connection has deleted last, with the time.
    deletions: Vec<(Name, u64)>,
}

impl ClientSession {
    /// Describes an ending with all that is known of the client. Pass it to [`Self::log`].
    #[cold]
    pub fn refused(&self, ending: Ending, reason: &str) -> Refused {
        let mut refused = Refused {
            ending,
            reason: reason.to_owned(),
            connection: self.log_name(),
            client: self.client_name().map(str::to_owned),
            ..Refused::default()
        };
        if let Some(info) = &self.info {
            refused.host = Some(info.peer.ip());
            refused.age = Duration::from_millis(self.base.now_ms().saturating_sub(info.opened_ms));
            refused.protocol = Some(info.protocol().0);
            refused.user = Some(info.user.to_string());
            refused.vhost = Some(info.vhost.to_string());
        } else if let Some(opening) = self.login.opening() {
            refused.host = Some(opening.peer.peer.ip());
            refused.protocol = Some(opening.protocol.0);
            refused.user = opening.login.as_ref().map(|(user, _)| user.to_string());
        }
        refused
    }

    /// Logs an ending. It is a warning, unless healthy clients and operations cause it.
    #[cold]
    pub fn log(&self, mut refused: Refused) {
        // The caller of the HTTP API gets the reason in its response.
        let is_for_http = self.info().is_some_and(|info| info.for_http);
        // A migration finds out with declares which objects exist, and reports its own errors.
        let is_lookup = self.principal.is_migration && refused.ending == Ending::Channel;
        refused.is_routine |= is_for_http
            || is_lookup
            || self.base.connections().is_closing()
            || self.is_routine_for_oslo(&refused.reason)
            || (refused.queue.as_deref()).is_some_and(|queue| self.has_just_deleted(queue));
        self.base.refusal_log().report(refused);
    }

    /// Logs why the broker ends the connection, unless the log has the reason already.
    /// `client_id` names a client whose session is not open yet.
    #[cold]
    pub fn log_close(&mut self, reason: &str, client_id: Option<&str>) {
        let ending = if self.login.opening().is_some() {
            Ending::Handshake
        } else {
            Ending::Connection
        };
        let mut refused = self.refused(ending, reason);
        refused.client = refused.client.or(client_id.map(str::to_owned));
        // A released session belongs to a client that has asked for the close.
        refused.is_routine = refused.host.is_none();
        self.log_last(refused);
    }

    /// Logs a refusal that ends the connection. The protocol's own close then logs nothing.
    pub(in crate::session) fn log_last(&mut self, refused: Refused) {
        if !std::mem::replace(&mut self.endings.is_close_logged, true) {
            self.log(refused);
        }
    }

    /// Logs a close that the node has queued for the connection.
    pub(in crate::session) fn log_forced_close(
        &mut self,
        lifecycle: Lifecycle,
        reason: &str,
        cause: CloseCause,
    ) {
        if cause == CloseCause::Failure && lifecycle != Lifecycle::Finishing {
            self.log_close(reason, None);
        } else if !std::mem::replace(&mut self.endings.is_close_logged, true) {
            let connection = self.log_name();
            tracing::info!(reason, connection, "closing a client connection");
        }
    }

    /// Logs the end of an open connection whose client is gone.
    pub(in crate::session) fn log_hang_up(&self, why: &str) {
        if !self.endings.is_close_logged {
            tracing::info!(connection = self.log_name(), "{why}");
        }
    }

    /// Records that the client deletes a queue, and so expects the end of its consumers and links.
    pub(in crate::session) fn note_deletion(&mut self, queue: &Name) {
        let deletions = &mut self.endings.deletions;
        deletions.retain(|(name, at_ms)| name != queue && self.now_ms < at_ms + DELETION_MS);
        if deletions.len() == DELETIONS_MAX {
            deletions.remove(0);
        }
        deletions.push((queue.clone(), self.now_ms));
    }

    /// Whether the client is oslo.messaging, and expects this error.
    pub(super) fn is_routine_for_oslo(&self, reason: &str) -> bool {
        self.is_oslo() && is_routine_missing_exchange(reason)
    }

    fn has_just_deleted(&self, queue: &str) -> bool {
        let mut deletions = self.endings.deletions.iter();
        deletions.any(|(name, at_ms)| name.as_str() == queue && self.now_ms < at_ms + DELETION_MS)
    }
}
