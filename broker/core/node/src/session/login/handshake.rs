//! The start of a session: the login, and the opening of a virtual host.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use leveret_amqp_codec::ReplyCode;
use leveret_net::{ConnectionSlot, Locality};
use leveret_stats::{OldLogin, ProtocolName, Turn};
use leveret_topology::{Actor, GUEST, INTERNAL_USER, Name, Topology};

use crate::clients::connections::{Fact, Traffic, listener_of};
use crate::clients::pending_reply::{Answer, PendingReply, Question};
use crate::metadata::restore_hold::check_not_held;
use crate::session::diagnostics::events;
use crate::session::{ClientSession, Ending, Fault, RefusedStep};
use crate::{ConnectionInfo, InUse};

/// What the transport knows about the client.
#[derive(Debug, Clone)]
pub struct Peer {
    /// The client's address, or the address in the PROXY header if there was one.
    pub peer: SocketAddr,
    /// The broker's address.
    pub local: SocketAddr,
    /// Whether the client is local.
    pub locality: Locality,
    /// The connection uses TLS.
    pub tls: bool,
    /// The name in the client's certificate, for SASL EXTERNAL.
    pub certificate_name: Option<String>,
    /// The client is one of this broker's shovels and needs no password.
    pub trusted: bool,
    /// The connection is in-process and has no socket. It is not counted as a login, and is offered
    /// PLAIN whatever the configuration says.
    pub within: bool,
    /// The connection serves an HTTP API request. As in RabbitMQ, alarms do not block its
    /// publishes, and a drained node accepts it.
    pub for_http: bool,
}

impl Peer {
    /// The connection's name, in RabbitMQ's format.
    pub fn name(&self) -> String {
        format!("{} -> {}", self.peer, self.local)
    }
}

/// The proof of a client's identity. It has no `Debug`, because it holds a secret.
pub enum Credentials {
    /// A user's name, and a password or token.
    Secret(String, Vec<u8>),
    /// The name in the client's certificate.
    Certificate,
    /// The client gave none, and logs in as the configured anonymous user.
    Anonymous,
    /// The protocol could not read the credentials. This counts as a failed login.
    Malformed,
}

/// The results of a protocol's handshake, which listings and events show.
#[derive(Debug, Default)]
pub struct Negotiated<'a> {
    /// The name that the client gave its connection.
    pub client_name: Option<&'a str>,
    /// The client's properties, as a JSON object.
    pub client_properties: Option<&'a str>,
    /// The value of `{client_id}` in topic permissions.
    pub client_id: Option<&'a str>,
    /// The channel limit; 0 means none.
    pub channel_max: u16,
    /// The maximum frame size in bytes; 0 means none.
    pub frame_max: u32,
    /// The heartbeat interval in seconds; 0 means none.
    pub heartbeat_s: u16,
    /// The client accepts a notice of a consumer that the broker cancels.
    pub cancel_notify: bool,
    /// The client accepts a notice of an alarm.
    pub blocked_notify: bool,
}

impl Negotiated<'_> {
    /// The client's properties with its id, where RabbitMQ lists that.
    fn listed_properties(&self) -> Box<str> {
        let given = self.client_properties.unwrap_or("{}");
        let Some(id) = self.client_id else {
            return given.into();
        };
        let mut fields: serde_json::Map<_, _> = serde_json::from_str(given).unwrap_or_default();
        fields.insert("client_id".to_owned(), id.into());
        serde_json::Value::Object(fields).to_string().into()
    }
}

/// Why [`ClientSession::open_vhost`] has not succeeded.
#[derive(Debug)]
pub enum OpenError {
    /// The virtual host does not exist, or the user has no access to it.
    Denied(Fault),
    /// A limit or the node's state refuses the connection, or the request waits.
    Unavailable(Fault),
}

impl OpenError {
    fn fault(&self) -> &Fault {
        let (OpenError::Denied(fault) | OpenError::Unavailable(fault)) = self;
        fault
    }
}

impl<F: Into<Fault>> From<F> for OpenError {
    fn from(fault: F) -> OpenError {
        OpenError::Unavailable(fault.into())
    }
}

/// The state of a session that is not open yet.
#[derive(Debug)]
pub(in crate::session) struct Opening {
    pub peer: Peer,
    pub protocol: ProtocolName,
    pub certificate_client_id: Option<String>,
    /// The socket's slot among the node's connections.
    pub slot: Option<Arc<ConnectionSlot>>,
    /// The user that has logged in, and the mechanism.
    pub login: Option<(Name, &'static str)>,
    /// See [`ConnectionInfo::password_id`].
    pub password_id: u64,
    pub facts: Vec<Fact>,
    /// The turn that the login throttle has given to a login that waits.
    pub turn: Option<Turn>,
}

impl ClientSession {
    /// The client's transport details, until the session is open.
    pub fn peer(&self) -> Option<&Peer> {
        Some(&self.opening.as_ref()?.peer)
    }

    /// Names the protocol's version once the client has chosen it, before the login.
    pub fn set_protocol(&mut self, name: &'static str) {
        if let Some(opening) = &mut self.opening {
            opening.protocol = ProtocolName(name);
        }
    }

    /// The client id that the client's certificate prescribes, until the session is open.
    pub fn certificate_client_id(&self) -> Option<&str> {
        self.opening.as_ref()?.certificate_client_id.as_deref()
    }

    /// Sets [`ClientSession::certificate_client_id`]. The transport calls this.
    pub fn set_certificate_client_id(&mut self, name: Option<String>) {
        if let Some(opening) = &mut self.opening {
            opening.certificate_client_id = name;
        }
    }

    /// Sets the socket's slot among the node's connections. The transport calls this.
    pub fn set_slot(&mut self, slot: &Arc<ConnectionSlot>) {
        if let Some(opening) = &mut self.opening {
            opening.slot = Some(Arc::clone(slot));
        }
    }

    /// Records facts of the handshakes for listings, under the names of RabbitMQ's fields.
    pub fn add_facts(&mut self, facts: impl IntoIterator<Item = (&'static str, String)>) {
        if let Some(opening) = &mut self.opening {
            for (name, value) in facts {
                // A frame that waits for the node is handled again.
                opening.facts.retain(|it| it.0 != name);
                opening.facts.push((name, value.into()));
            }
        }
    }

    /// Whether this client may try [`Credentials::Anonymous`].
    pub fn allows_anonymous(&self) -> bool {
        self.anonymous_login().is_ok()
    }

    /// The anonymous user and its password, or why the client cannot have them. Whichever user is
    /// configured, an anonymous client connects only from where `guest` may.
    fn anonymous_login(&self) -> Result<(String, String), &'static str> {
        let opening = self
            .opening
            .as_ref()
            .ok_or("the connection has already logged in")?;
        let login = self
            .protocols()
            .anonymous_login(listener_of(opening.protocol));
        let (user, password) = login.ok_or("anonymous logins are turned off")?;
        if self.check_locality(GUEST, password.as_bytes()).is_err() {
            return Err("anonymous clients, like user 'guest', can only connect via localhost");
        }
        Ok((user.to_owned(), password.to_owned()))
    }

    /// Checks that the client is local, if a login with this name and password must be.
    ///
    /// # Errors
    /// The reason for the log.
    pub fn check_locality(&self, user: &str, password: &[u8]) -> Result<(), String> {
        let locality = self
            .peer()
            .map_or(Locality::OtherHost, |peer| peer.locality);
        locality.admit(&self.base.config.access, user, password)
    }

    /// Whether the login may carry a token, which is much longer than a password.
    pub fn accepts_tokens(&self) -> bool {
        // The HTTP API has already accepted the secret of an in-process connection.
        let is_in_process = self.peer().is_some_and(|peer| peer.within);
        self.parts
            .rules
            .auth()
            .is_some_and(|auth| is_in_process || auth.accepts_tokens())
    }

    /// Authenticates the client. `mechanism` is a name for logs and listings.
    ///
    /// # Errors
    /// 403, whose reason is only in the log.
    pub fn log_in(
        &mut self,
        mechanism: &'static str,
        credentials: Credentials,
    ) -> Result<(), Fault> {
        let opening = self.opening.as_deref().filter(|it| it.login.is_none());
        let Some((peer, protocol)) = opening.map(|it| (it.peer.clone(), it.protocol)) else {
            return Err(Fault::hard(
                ReplyCode::NotAllowed,
                "the connection has already logged in",
            ));
        };
        let (user, outcome) = match (credentials, &peer.certificate_name) {
            (Credentials::Secret(user, secret), _) => self.identify(&peer, &user, Some(&secret))?,
            (Credentials::Certificate, Some(user)) => self.identify(&peer, user, None)?,
            (Credentials::Certificate, None) => (
                String::new(),
                Err("no user name in a client certificate".into()),
            ),
            (Credentials::Anonymous, _) => match self.anonymous_login() {
                Ok((user, password)) => self.identify(&peer, &user, Some(password.as_bytes()))?,
                Err(why) => (String::new(), Err(why.into())),
            },
            (Credentials::Malformed, _) => (String::new(), Err("malformed SASL response".into())),
        };
        let error = outcome.as_ref().err().map(String::as_str);
        events::login(&self.base, &peer, (protocol, mechanism), &user, error);
        if !peer.within {
            self.note_outcome(RefusedStep::Login, (peer.peer.ip(), &user, ""), error);
            self.base
                .logins()
                .tried(protocol.family(), peer.peer.ip(), &user, error.is_none());
        }
        self.principal.impersonator = outcome.map_err(|why| {
            self.log_last(self.refused(Ending::Login, &format!("{why} (mechanism {mechanism})")));
            let text = format!(
                "Login was refused using authentication mechanism {mechanism}. For details see \
                 the broker logfile."
            );
            Fault::hard(ReplyCode::AccessRefused, text)
        })?;
        if let Some(opening) = &mut self.opening {
            opening.login = Some((Name::from(user), mechanism));
        }
        Ok(())
    }

    /// Returns the user's name, and either whether it is an impersonator or why it is refused.
    fn identify(
        &mut self,
        peer: &Peer,
        user: &str,
        secret: Option<&[u8]>,
    ) -> Result<(String, Result<bool, String>), Fault> {
        // A link whose local URI has a user and no password acts with that user's permissions.
        let secret = secret.filter(|it| !(it.is_empty() && peer.trusted && !peer.for_http));
        let known = if user == INTERNAL_USER && peer.trusted {
            // A shovel forwards messages that other users published.
            Ok((user.to_owned(), true))
        } else if self.external.is_some() {
            self.log_in_externally(user, secret)?
        } else if let Some(password) = secret.filter(|_| !peer.within) {
            self.log_in_throttled(peer.peer.ip(), user, password)?
        } else {
            self.log_in_stored_user(user, secret)
        };
        Ok(match known {
            Ok((user, impersonator)) => {
                let admitted = self.check_locality(&user, secret.unwrap_or_default());
                if let Some(secret) = secret.filter(|_| admitted.is_ok()) {
                    self.note_password(&user, secret);
                }
                (user, admitted.map(|()| impersonator))
            }
            Err(why) => (leveret_auth::printable_name(user).to_owned(), Err(why)),
        })
    }

    /// Records which of a stored user's passwords the client has, if `secret` is one of them.
    pub(super) fn note_password(&mut self, user: &str, secret: &[u8]) {
        let topology = self.base.topology();
        let stored = topology.user(user);
        let Some(password_id) = stored.and_then(|stored| Some(stored.hash_of(secret)?.id())) else {
            return;
        };
        let is_old = stored.is_some_and(|stored| stored.is_old_password(password_id));
        drop(topology);
        if let Some(info) = &self.info {
            info.password_id.store(password_id, Ordering::Relaxed);
        } else if let Some(opening) = &mut self.opening {
            opening.password_id = password_id;
            if is_old && !opening.peer.within {
                let login = OldLogin {
                    user: user.to_owned(),
                    password_id,
                    protocol: opening.protocol.family(),
                    from: opening.peer.peer.ip().to_canonical(),
                };
                let old_logins = &self.base.logins().with_old_password;
                old_logins.record(login, self.base.now_ms());
            }
        }
    }

    /// Returns the user's name, and whether it is an impersonator.
    pub(super) fn log_in_stored_user(
        &self,
        user: &str,
        password: Option<&[u8]>,
    ) -> Result<(String, bool), String> {
        let topology = self.base.topology();
        if let Some(password) = password {
            topology.authenticate(user, password)?;
        }
        match topology.user(user) {
            Some(found) if user != INTERNAL_USER => {
                Ok((user.to_owned(), found.has_tag("impersonator")))
            }
            _ => Err(format!("user '{user}' - invalid credentials")),
        }
    }

    /// Like [`ClientSession::log_in_stored_user`], under the login throttle, which can suspend the
    /// handler.
    fn log_in_throttled(
        &mut self,
        from: IpAddr,
        user: &str,
        password: &[u8],
    ) -> Result<Result<(String, bool), String>, Fault> {
        let attempt = (from, user, password);
        let mut turn = self
            .opening
            .as_mut()
            .and_then(|opening| opening.turn.take());
        if turn.is_none() {
            turn = self
                .base
                .logins()
                .guesses
                .take_turn(attempt, self.base.now_ms());
            if let Some(turn) = turn.filter(|turn| !turn.wait.is_zero()) {
                return Err(self.wait_for_turn(turn));
            }
        }
        if turn.is_some_and(|turn| !turn.may_verify) {
            return Ok(Err(format!(
                "user '{user}' - {}",
                leveret_auth::Denial::Throttled
            )));
        }
        let known = self.log_in_stored_user(user, Some(password));
        self.base
            .logins()
            .guesses
            .record(attempt, known.is_ok(), self.base.now_ms());
        Ok(known)
    }

    /// Suspends the handler until its `turn`.
    fn wait_for_turn(&mut self, turn: Turn) -> Fault {
        if let Some(opening) = &mut self.opening {
            opening.turn = Some(turn);
        }
        // After a wait of this kind the handler reads the metadata again.
        let reply = PendingReply::new(Question::Metadata, Arc::clone(&self.outbox));
        self.asked.push(Arc::clone(&reply));
        leveret_host::spawn(async move {
            tokio::time::sleep(turn.wait).await;
            reply.answer(Answer::Ended);
        });
        Fault::wait()
    }

    /// Opens a virtual host after the login, and registers the connection. The protocol must
    /// [release](ClientSession::release) an open session.
    ///
    /// # Errors
    /// 530 without access or beyond a connection limit; 320 if the node is stopping.
    pub fn open(&mut self, vhost: Name, negotiated: &Negotiated<'_>) -> Result<(), Fault> {
        self.open_vhost(vhost, negotiated)
            .map_err(|error| error.fault().clone())
    }

    /// Like [`ClientSession::open`], for a protocol that answers a denial in its own words.
    pub fn open_vhost(
        &mut self,
        vhost: Name,
        negotiated: &Negotiated<'_>,
    ) -> Result<(), OpenError> {
        let is_own = self.peer().is_some_and(|it| it.within && !it.for_http);
        let Some(Opening {
            peer,
            protocol,
            login: Some(login),
            password_id,
            facts,
            ..
        }) = self.opening.as_deref()
        else {
            return Err(Fault::hard(
                ReplyCode::NotAllowed,
                "the connection must log in before it opens a virtual host",
            )
            .into());
        };
        let (protocol, (user, auth_mechanism)) = (*protocol, login.clone());
        let info = Arc::new(ConnectionInfo {
            opened_ms: self.base.now_ms(),
            id: self.id,
            user: user.clone(),
            vhost: vhost.clone(),
            name: peer.name(),
            peer: peer.peer,
            local: peer.local,
            tls: peer.tls,
            for_http: peer.for_http,
            client_name: negotiated.client_name.map(Box::from),
            client_properties: negotiated.listed_properties(),
            auth_mechanism,
            password_id: (*password_id).into(),
            channel_max: negotiated.channel_max,
            frame_max: negotiated.frame_max,
            heartbeat_s: negotiated.heartbeat_s,
            channels: Default::default(),
            hung_up: Default::default(),
            traffic: Traffic::of(protocol, peer.within, facts),
            flows: Default::default(),
            outbox: Arc::clone(&self.outbox),
        });
        let admitted = self.admit(&info);
        let fault = admitted.as_ref().err().map(OpenError::fault);
        if let Some(fault) = fault.filter(|fault| !fault.waits) {
            // Some protocols tell their clients less than this.
            let mut refused = self.refused(Ending::Handshake, &fault.text);
            refused.client = (negotiated.client_name.or(negotiated.client_id)).map(str::to_owned);
            // An operator's restore keeps the clients out on purpose.
            let is_held = check_not_held(&self.base.topology(), &vhost).is_err();
            refused.is_routine = info.for_http || is_held;
            self.log_last(refused);
        }
        if !info.for_http && !fault.is_some_and(|it| it.waits) {
            let refusal = fault.map(|it| it.text.as_str());
            self.note_outcome(RefusedStep::Open, (info.peer.ip(), &user, &vhost), refusal);
        }
        admitted?;
        let client = negotiated.client_name.unwrap_or_default();
        if is_mover(client) {
            self.outbox.set_mover();
            self.is_mover = true;
            self.is_migration = client == "leveret migrate";
            self.carries_originals = is_own && !client.starts_with("leveret migrate");
            self.gets_originals = self.carries_originals;
        }
        tracing::info!(connection = %info.name, %user, %vhost, client, "connection opened");
        events::connection_created(&self.base, &info);
        self.usage = Some(self.parts.usages.of(&vhost));
        self.principal.user = user;
        self.principal.vhost = vhost;
        self.principal.client_id = negotiated.client_id.map(String::from);
        self.principal.cancel_notify = negotiated.cancel_notify;
        self.principal.blocked_notify = negotiated.blocked_notify;
        self.principal.ignores_alarms = info.for_http;
        self.set_alarm(self.alarms().reason());
        self.load_vhost_block();
        if protocol.label() != ProtocolName::AMQP_0_9_1.label() {
            self.counters = Some(self.base.counters().of_protocol(protocol.label()));
        }
        self.opening = None;
        self.info = Some(info);
        self.counts.connections_opened += 1;
        self.close_at_expiry();
        self.start_rechecks();
        if self.base.tracing().epoch() > 0 {
            self.refresh_tap();
        }
        if self.base.call_views.epoch() != self.calls_epoch {
            self.refresh_call_tap();
        }
        Ok(())
    }

    /// Registers a connection if its user has access and no limit is reached.
    fn admit(&mut self, info: &Arc<ConnectionInfo>) -> Result<(), OpenError> {
        let (user, vhost) = (&info.user, &info.vhost);
        let limited = self.base.topology().limits_connections(user, vhost);
        let elsewhere = if limited {
            self.in_use_elsewhere(user, vhost)?
        } else {
            InUse::default()
        };
        let denied = |fault: Fault| {
            if fault.code == ReplyCode::NotAllowed {
                OpenError::Denied(fault)
            } else {
                OpenError::Unavailable(fault)
            }
        };
        // The session has no user yet.
        let may_enter = |client: &ClientSession, topology: &Topology| {
            let actor = Actor::named(user, client.external_permissions(user));
            topology.check_vhost_access(&actor, vhost)
        };
        if self.external.is_some() {
            self.authorized(|client| may_enter(client, &client.base.topology()))
                .map_err(denied)?;
        }
        // Use one read guard for both checks. A second guard could deadlock behind a writer that
        // waits for the first.
        let (topology, connections) = (self.base.topology(), self.base.connections());
        // The virtual host or a stored user may have been deleted since a backend's decision.
        may_enter(self, &topology).map_err(|refusal| denied(refusal.into()))?;
        check_not_held(&topology, vhost)?;
        let tenant = self.tenant(&topology, info);
        connections.insert_if(Arc::clone(info), |tally| {
            let open = tally.of(user, vhost) + elsewhere;
            topology.check_connection_limits(user, vhost, open.in_vhost, open.of_user)?;
            self.check_socket_share(tenant, info, tally)
        })?;
        drop(topology);
        if connections.is_closing() {
            connections.remove(info.id);
            return Err(Fault::hard(ReplyCode::ConnectionForced, crate::STOPPED).into());
        }
        Ok(())
    }
}

/// Whether a `connection_name` is that of a shovel, a federation link or a migration. The name is
/// the one sign that the movers of other brokers give too.
fn is_mover(connection_name: &str) -> bool {
    const PREFIXES: [&str; 3] = ["Shovel ", "Federation link ", "leveret migrate"];
    PREFIXES.iter().any(|it| connection_name.starts_with(it))
}
