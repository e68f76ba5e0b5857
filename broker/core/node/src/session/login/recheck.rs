//! Checks again what an open connection uses, and ends what its user may no longer use.
//!
//! A recheck is due when the metadata has changed the user, and after each round of questions to an
//! external backend. It covers the virtual host, the consumers and their [bindings](super::own_bindings),
//! and the tags. A publisher needs none, because such a change also empties its cache of routes.

use std::borrow::BorrowMut;

use leveret_auth::Revoked;
use leveret_topology::{Actor, ExternalPermissions, Permission, Refusal, Resource, Topology};
use rustc_hash::FxHashMap;

use crate::session::channels::each;
use crate::session::{Channels, ClientSession, Ending, Fault, Refused, SessionChannel};

/// The progress of a connection's latest recheck.
#[derive(Debug, Default)]
pub(super) enum Recheck {
    #[default]
    Done,
    /// The consumers of these channels get no more messages. The channels close after the current
    /// frame, even if the user has regained the permission by then.
    Postponed(Vec<(u16, Refusal)>),
}

impl Recheck {
    #[inline]
    pub fn is_postponed(&self) -> bool {
        matches!(self, Recheck::Postponed(_))
    }
}

impl ClientSession {
    /// Whether a poll must call [`ClientSession::poll_rechecks`].
    #[inline]
    pub(in crate::session) fn has_rechecks(&self) -> bool {
        (self.login.external.is_some()
            || self.login.recheck.is_postponed()
            || self.outbox.has_recheck())
            && self.is_open()
    }

    /// Runs a recheck if one is due. Returns the channels that the protocol must close, because a
    /// consumer has lost a permission. There are none while a frame `is_suspended`, because it needs
    /// its channel to finish.
    ///
    /// # Errors
    /// The user has lost the virtual host, and the protocol must close the connection.
    pub(in crate::session) fn poll_rechecks<C: BorrowMut<SessionChannel>>(
        &mut self,
        channels: &Channels<C>,
        is_suspended: bool,
    ) -> Result<Vec<(u16, Fault)>, Fault> {
        let has_revoked = self.poll_backend(|client, held| {
            drop(client.check_held(Some(held), channels));
        });
        if self.outbox.take_recheck() || has_revoked {
            self.login.own_bindings.suspect();
        } else if is_suspended || !self.login.recheck.is_postponed() {
            return Ok(Vec::new());
        }
        let mut refused = match std::mem::take(&mut self.login.recheck) {
            Recheck::Done => Vec::new(),
            Recheck::Postponed(stopped) => stopped,
        };
        self.follow_tags();
        // The backend is not asked here, so only its latest refusals count.
        let nothing = Revoked::default();
        let is_external = self
            .login
            .external_permissions(&self.principal.user)
            .is_some();
        let revoked = is_external.then(|| self.login.revoked().unwrap_or(&nothing) as _);
        refused.extend(self.check_held(revoked, channels)?);
        let open = each(channels).filter(|channel| !channel.is_closing());
        let mut by_number = FxHashMap::from_iter(refused);
        let refused = Vec::from_iter(open.filter_map(|channel| {
            let refusal = by_number.remove(&channel.number())?;
            if is_suspended {
                channel.stop_deliveries(self);
            }
            Some((channel.number(), refusal))
        }));
        if is_suspended {
            // The frame may start a consumer that has passed its check, so the recheck is repeated.
            self.login.recheck = Recheck::Postponed(refused);
            return Ok(Vec::new());
        }
        self.login.forget_revoked();
        Ok(self.report_refused_consumers(refused))
    }

    /// Checks the virtual host, and returns the [refused consumers](Self::refused_consumers).
    fn check_held<C: BorrowMut<SessionChannel>>(
        &self,
        external: Option<&dyn ExternalPermissions>,
        channels: &Channels<C>,
    ) -> Result<Vec<(u16, Refusal)>, Refusal> {
        let variables = self.variables();
        let actor = Actor {
            external,
            ..self.actor(&variables)
        };
        let topology = self.base.topology();
        topology.check_vhost_access(&actor, &self.principal.vhost)?;
        Ok(self.refused_consumers(&topology, &actor, channels))
    }

    /// Takes away what a stored user's removed tags have allowed.
    fn follow_tags(&mut self) {
        if self.principal.user == leveret_topology::INTERNAL_USER {
            return;
        }
        self.principal.impersonator &= self.login.has_tag(&self.principal.user, "impersonator");
        if self.deliveries.gets_hidden_keys {
            self.deliver_hidden_keys();
        }
    }

    /// The open channels that consume from a queue which the user may not read, or may not fill
    /// with the connection's own bindings, and those that could reject into a withdrawn route.
    pub(super) fn refused_consumers<C: BorrowMut<SessionChannel>>(
        &self,
        topology: &Topology,
        actor: &Actor<'_>,
        channels: &Channels<C>,
    ) -> Vec<(u16, Refusal)> {
        let refused = |channel: &SessionChannel| {
            // An external backend learns of every undecided queue in one run.
            let mut checked = Ok(());
            for name in channel.read_names() {
                let queue = Resource::queue(&self.principal.vhost, name);
                checked = checked
                    .and(topology.check_permission(actor, queue, Permission::Read))
                    .and(
                        self.login
                            .check_own_bindings(&self.principal, topology, actor, name),
                    );
            }
            // A reject would send a held delivery through the dead-letter route of its queue.
            let held = channel.held_queues().into_iter();
            for queue in held.filter_map(|id| topology.queue_by_id(id)) {
                checked = checked.and(topology.check_routes_from(actor, queue.resource(), None));
            }
            Some((channel.number(), checked.err()?))
        };
        let open = each(channels).filter(|channel| !channel.is_closing());
        open.filter_map(refused).collect()
    }

    /// Logs the result of [`ClientSession::refused_consumers`], and returns it for the protocol.
    pub(super) fn report_refused_consumers(
        &self,
        refused: Vec<(u16, Refusal)>,
    ) -> Vec<(u16, Fault)> {
        let report = |(channel, refusal): (u16, Refusal)| {
            let fault = Fault::from(refusal);
            let reason = format!("its consumer has lost a permission: {}", fault.text);
            self.log(Refused {
                channel: Some(channel),
                ..self.refused(Ending::Channel, &reason)
            });
            (channel, fault)
        };
        refused.into_iter().map(report).collect()
    }
}
