//! Checks a will against the permissions that its user has when it is due.
//!
//! A stored will names its user in a header, and the state machine does not retain it. The metadata
//! leader checks the permissions, retains the will, and removes the header. A will from before
//! cluster version 7 has no such header.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Bound;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use leveret_amqp_codec::properties::{PropertiesEdit, Property};
use leveret_amqp_codec::{FieldValue, PropertiesRef};
use leveret_auth::{Login, Protocol, Task};
use leveret_topology::{
    Actor, Command, ExternalPermissions, Name, OwnerId, Resource, RetainedLimits, SessionChange,
    Will,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::Base;
use crate::clients::pending_reply::{PendingReply, Question};
use crate::session::{ClientSession, Sessions};

/// MQTT keeps its clients from setting headers with this prefix.
const HEADER: &str = "x-mqtt-will-author";
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A due will's virtual host, client id and connection.
pub(super) type WillId = (Name, Name, OwnerId);

/// The source of a user's permissions. The names are part of the stored format.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Permissions {
    Stored,
    /// A token allowed the will. It expires at this time of the wall clock.
    Token {
        expires_ms: Option<u64>,
    },
    Backend {
        name: String,
        tags: Vec<String>,
        peer: IpAddr,
    },
}

/// The value of the header. The names are part of the stored format.
#[derive(Serialize, Deserialize)]
struct Author {
    user: Name,
    is_administrator: bool,
    permissions: Permissions,
    retain: Option<RetainedLimits>,
}

/// Returns the check of a will's virtual host, exchange and routing key.
fn check_of(
    base: &Arc<Base>,
    user: &Name,
    (vhost, client_id, _): WillId,
    will: &Will,
) -> impl Fn(Option<&dyn ExternalPermissions>) -> bool + Send + Sync + use<> {
    let (base, user) = (Arc::clone(base), user.clone());
    let (exchange, key) = (will.exchange.clone(), will.message.key.clone());
    move |external: Option<&dyn ExternalPermissions>| {
        let actor = Actor {
            user: &user,
            connection: None,
            variables: &[("client_id", &client_id)],
            external,
        };
        let (topology, exchange) = (base.topology(), Resource::exchange(&vhost, &exchange));
        topology.check_vhost_access(&actor, &vhost).is_ok()
            && (topology.check_routing_key(&actor, exchange, key.as_bytes())).is_ok()
    }
}

fn log_dropped(user: &str, (vhost, client_id, _): &WillId) {
    tracing::info!(
        user,
        %vhost,
        client_id = ?client_id.as_str(),
        "dropped a will, because its user may no longer publish it"
    );
}

/// Splits a stored will into its author and the will that the client gave.
fn open(stored: &Will) -> Option<(Author, Will)> {
    let properties = &stored.message.properties;
    let mut headers = PropertiesRef::new(properties).decode_headers().ok()?;
    let author = serde_json::from_slice(headers.remove(HEADER)?.as_longstr()?).ok()?;
    let edit = PropertiesEdit::new(properties);
    let mut will = stored.clone();
    will.message.properties = match headers.iter().next() {
        Some(_) => edit.headers(&headers).to_bytes(),
        None => edit.remove(Property::Headers).to_bytes(),
    };
    Some((author, will))
}

/// The form in which the connection's will is stored.
pub(super) fn stored_will(client: &ClientSession, will: &Will) -> Will {
    let mut stored = will.clone();
    let Some(info) = client.info.as_ref() else {
        return stored;
    };
    let identity = client
        .login
        .identity()
        .filter(|it| !it.has_stored_permissions());
    let permissions = identity.map_or(Permissions::Stored, |it| match it.backend_name() {
        Some(name) => Permissions::Backend {
            name: name.to_owned(),
            tags: it.tags().to_vec(),
            peer: info.peer.ip(),
        },
        None => Permissions::Token {
            expires_ms: it.expires_ms(),
        },
    });
    let author = Author {
        user: info.user.clone(),
        is_administrator: client.login.is_administrator(&client.base.topology(), info),
        permissions,
        retain: stored.retain.take(),
    };
    let properties = &will.message.properties;
    let mut headers = (PropertiesRef::new(properties).decode_headers()).unwrap_or_default();
    let value = serde_json::to_vec(&author).unwrap_or_default();
    headers.insert(HEADER, FieldValue::LongStr(value));
    stored.message.properties = PropertiesEdit::new(properties).headers(&headers).to_bytes();
    stored
}

/// Whether the connection checks its will as it ends, because the metadata leader may be unable
/// to: the will has no author, or the user's backend needs the password.
pub(super) fn checks_will_itself(client: &ClientSession, will: &Will) -> bool {
    client
        .login
        .identity()
        .is_some_and(|it| it.backend_needs_secret())
        || open(will).is_none()
}

/// Proposes the `release` of the stored session. If the connection checks its `will` and that is
/// refused, the release withdraws it.
pub(super) fn release_with_will(
    client: &ClientSession,
    mut release: SessionChange,
    will: Option<Will>,
) {
    let id: WillId = (
        client.principal.vhost.clone(),
        super::client_id(client),
        client.id,
    );
    let (parts, user) = (Arc::clone(&client.parts), client.principal.user.clone());
    let check = will.map(|will| check_of(&client.base, &user, id.clone(), &will));
    let propose = move |is_allowed: bool| {
        if let SessionChange::Release { drops_will, .. } = &mut release
            && !is_allowed
        {
            *drops_will = true;
            log_dropped(&user, &id);
        }
        let now_ms = parts.base.queue_time().now_ms();
        (parts.metadata).submit_quietly(&Command::change_session(&id.0, &id.1, now_ms, release));
    };
    match (check, client.login.identity().zip(client.login.backends())) {
        (Some(check), Some((identity, auth))) => {
            let (parts, owner) = (Arc::clone(&client.parts), client.id);
            let mut releases = client.parts.releases.0.lock();
            // After a reload, this connection may be the last one that keeps the backends running.
            let running = Arc::clone(auth);
            let release = auth.spawn(async move {
                let _running = running;
                propose(identity.still_allows(check).await);
                parts.releases.0.lock().remove(&owner);
            });
            releases.insert(owner, release);
        }
        (check, _) => propose(check.is_none_or(|check| check(None))),
    }
}

/// The releases of stored sessions that wait for a backend, by their closed connections.
#[derive(Default)]
pub(in crate::session) struct Releases(Mutex<BTreeMap<OwnerId, Task<()>>>);

impl Releases {
    /// Whether the session of a closed connection is about to be released.
    pub fn contains(&self, owner: OwnerId) -> bool {
        self.0.lock().contains_key(&owner)
    }
}

/// The result of a check: the will to publish, or `None` if it is dropped.
type Verdict = Option<Arc<Will>>;

/// The checks of due wills that are in flight on the metadata leader. A cell is empty until its
/// check ends.
#[derive(Default)]
pub(super) struct WillChecks(BTreeMap<WillId, Arc<OnceLock<Verdict>>>);

impl WillChecks {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Starts the checks of the `due` wills, and abandons all others. Returns those that have ended.
    pub fn advance(
        &mut self,
        parts: &Arc<Sessions>,
        due: Vec<(WillId, Arc<Will>)>,
    ) -> Vec<(WillId, Verdict)> {
        let (mut running, mut ended) = (std::mem::take(&mut self.0), Vec::new());
        for (id, stored) in due {
            let verdict = running.remove(&id);
            let verdict = verdict.unwrap_or_else(|| start(parts, id.clone(), stored));
            match verdict.get() {
                Some(verdict) => ended.push((id, verdict.clone())),
                None => drop(self.0.insert(id, verdict)),
            }
        }
        ended
    }
}

fn start(parts: &Arc<Sessions>, id: WillId, stored: Arc<Will>) -> Arc<OnceLock<Verdict>> {
    let Some((author, will)) = open(&stored) else {
        return Arc::new(Some(stored).into());
    };
    let (parts, verdict) = (Arc::clone(parts), Arc::new(OnceLock::new()));
    let result = Arc::downgrade(&verdict);
    leveret_host::spawn(async move {
        let is_allowed = is_allowed(&parts, &author, &id, &will).await;
        let Some(result) = result.upgrade() else {
            return;
        };
        if is_allowed {
            retain(&parts, &author, &id, &will).await
        } else {
            log_dropped(&author.user, &id)
        }
        result.get_or_init(|| is_allowed.then(|| Arc::new(will)));
    });
    verdict
}

/// If a backend cannot be asked, its decision at the connect stands.
async fn is_allowed(parts: &Sessions, author: &Author, id: &WillId, will: &Will) -> bool {
    let check = check_of(&parts.base, &author.user, id.clone(), will);
    let (backend, tags, peer) = match &author.permissions {
        Permissions::Stored => return check(None),
        Permissions::Token { expires_ms } => {
            return expires_ms.is_none_or(|at_ms| crate::wall_ms() < at_ms);
        }
        Permissions::Backend { name, tags, peer } => (name.clone(), tags.clone(), *peer),
    };
    let Some(auth) = parts.rules.auth() else {
        return true;
    };
    let login = Login {
        host: parts.base.clone(),
        protocol: Protocol::Amqp,
        user: author.user.to_string(),
        secret: None,
        peer,
        vhost: None,
        client_id: Some(id.1.to_string()),
        is_remote: false,
    };
    let shared = Arc::clone(&auth);
    let asked = auth.spawn(async move {
        match shared.resume(&backend, login, tags).await {
            Some(identity) => identity.still_allows(check).await,
            None => true,
        }
    });
    asked.await.unwrap_or(true)
}

/// Retains a will that asks for it, and waits for the commit.
async fn retain(parts: &Sessions, author: &Author, (vhost, id, _): &WillId, will: &Will) {
    let mut retained = vec![will.message.clone()];
    let limits = author.retain.and_then(|limits| {
        let (topology, key) = (parts.base.topology(), will.message.key.as_str());
        let mut later = topology
            .vhost(vhost)?
            .stored()
            .retained_from(Bound::Included(key));
        // A new leader repeats this step, and must not replace a newer message.
        let present = later.next().filter(|it| it.key == key);
        let tenant = topology.tenant(author.is_administrator);
        (present.is_none_or(|it| it.time_ms <= will.message.time_ms))
            .then(|| topology.retained_share(vhost, tenant, limits, &mut retained))
    });
    let Some(limits) = limits else { return };
    let save = SessionChange::Save {
        progress: None,
        retained,
        limits,
        keeps_older: true,
    };
    let command = Command::change_session(vhost, id, parts.base.queue_time().now_ms(), save);
    let reply = PendingReply::new(Question::Proposal, Arc::default());
    if parts.metadata.submit_for(&command, &reply).is_none() {
        while !reply.is_answered() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
