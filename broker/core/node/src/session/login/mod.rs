//! A client's login, its renewal, and its permissions.
//!
//! [`LoginState`] verifies credentials and keeps what the external backends have decided. The
//! session's requests [`log_in`](super::ClientSession::log_in) and
//! [`open`](super::ClientSession::open) turn that into a [`Principal`](super::Principal).

mod external;
pub(super) mod handshake;
pub(super) mod open;
mod own_bindings;
pub(super) mod permissions;
pub(crate) mod principal;
mod recheck;
pub(crate) mod renewal;
mod sasl;

use std::sync::Arc;

use leveret_stats::ProtocolName;
use leveret_topology::{ExternalPermissions, INTERNAL_USER, Tenant, Topology};

use self::external::External;
use self::handshake::Opening;
use self::own_bindings::OwnBindings;
use self::recheck::Recheck;
use super::{Peer, Sessions};
use crate::ConnectionInfo;
use crate::clients::outbox::Outbox;

/// The login of one connection, from its handshake to the rechecks of its permissions.
#[derive(Debug)]
pub struct LoginState {
    parts: Arc<Sessions>,
    outbox: Arc<Outbox>,
    /// Present until the session is open.
    opening: Option<Box<Opening>>,
    /// Present if the node has external authentication backends.
    external: Option<Box<External>>,
    recheck: Recheck,
    own_bindings: OwnBindings,
}

impl LoginState {
    pub(super) fn new(parts: &Arc<Sessions>, outbox: &Arc<Outbox>) -> LoginState {
        LoginState {
            parts: Arc::clone(parts),
            outbox: Arc::clone(outbox),
            opening: None,
            external: None,
            recheck: Recheck::default(),
            own_bindings: OwnBindings::default(),
        }
    }

    /// Starts the handshake of a client that has just connected.
    pub(super) fn begin(&mut self, protocol: &'static str, peer: Peer) {
        let auth = self.parts.rules.auth();
        self.external = auth.map(|auth| External::new(&auth, &peer));
        self.opening = Some(Box::new(Opening {
            peer,
            protocol: ProtocolName(protocol),
            login: None,
            password_id: 0,
            certificate_client_id: None,
            slot: None,
            facts: Vec::new(),
            turn: None,
        }));
    }

    /// What is known of the client, until the session is open.
    pub(super) fn opening(&self) -> Option<&Opening> {
        self.opening.as_deref()
    }

    /// Whether the node has external backends, whose decisions change without the topology.
    #[inline]
    pub(super) fn is_external(&self) -> bool {
        self.external.is_some()
    }

    /// Whether a recheck waits for the end of the current frame.
    pub(super) fn has_postponed_recheck(&self) -> bool {
        self.recheck.is_postponed()
    }

    /// Whether the user has a tag: now if the broker stores its tags, and otherwise at its login.
    pub(super) fn has_tag(&self, user: &str, tag: &str) -> bool {
        match self
            .identity()
            .filter(|identity| !identity.has_stored_tags())
        {
            Some(identity) => identity.has_tag(tag),
            None => {
                let topology = self.parts.base.topology();
                let user = topology.user(user);
                user.is_some_and(|user| user.has_tag(tag))
            }
        }
    }

    /// Whether the user of a connection has the tag `administrator`. A shovel or a federation link
    /// that runs as the broker is a tenant of its virtual host.
    pub(super) fn is_administrator(&self, topology: &Topology, info: &ConnectionInfo) -> bool {
        const TAG: &str = "administrator";
        match self.identity() {
            _ if info.user == INTERNAL_USER => info.for_http,
            Some(identity) => identity.tags().iter().any(|tag| tag == TAG),
            None => topology.user(&info.user).is_some_and(|it| it.has_tag(TAG)),
        }
    }

    pub(super) fn tenant(&self, topology: &Topology, info: &ConnectionInfo) -> Tenant {
        topology.tenant(self.is_administrator(topology, info))
    }
}
