//! The handshake: protocol header, start, SASL, tune, open (AMQP 0-9-1 section 2.2.4).
//!
//! As in RabbitMQ, most errors close the socket without a reply, so that an unauthenticated client
//! learns nothing. The exceptions are a refused virtual host, and a refused login if the client
//! announced `authentication_failure_close`.

use std::net::SocketAddr;
use std::sync::Arc;

use leveret_config::Mechanism;
use leveret_node::auth::Principal;
use leveret_node::{ConnectionInfo, InUse, Node, Traffic};
use leveret_protocol::field_table::decode_table;
use leveret_protocol::frame::{PROTOCOL_HEADER, parse_protocol_header};
use leveret_protocol::method::{
    ConnectionClose, ConnectionOpen, ConnectionOpenOk, ConnectionSecureOk, ConnectionStart,
    ConnectionStartOk, ConnectionTune, ConnectionTuneOk,
};
use leveret_protocol::{FieldTable, FieldValue, Method, ReplyCode};
use leveret_topology::{INTERNAL_USER, Name, Topology};

use super::{Connection, Core, Fault, Phase};

/// What the transport knows about the client.
#[derive(Debug, Clone)]
pub struct Peer {
    /// The client's address, or the address in the PROXY header if there was one.
    pub peer: SocketAddr,
    /// The broker's address.
    pub local: SocketAddr,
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

/// What the handshake has learned about the client so far.
#[derive(Debug)]
pub struct Handshake {
    peer: Peer,
    capabilities: FieldTable,
    client_name: Option<String>,
    client_properties: Box<str>,
    auth_mechanism: &'static str,
    user: Option<Name>,
}

impl Handshake {
    /// Starts a handshake with `peer`.
    pub fn new(peer: Peer) -> Handshake {
        Handshake {
            peer,
            capabilities: FieldTable::default(),
            client_name: None,
            client_properties: "{}".into(),
            auth_mechanism: "",
            user: None,
        }
    }

    /// The client's transport details.
    pub fn peer(&self) -> &Peer {
        &self.peer
    }

    /// Publishes the event of a login attempt, and counts it unless the connection is in-process.
    fn record_login(&self, node: &Node, user: &str, error: Option<&str>) {
        crate::events::login(node, &self.peer, self.auth_mechanism, user, error);
        if !self.peer.within {
            let from = self.peer.peer.ip();
            node.logins().amqp.tried(from, user, error.is_none());
        }
    }

    fn has_capability(&self, capability: &str) -> bool {
        matches!(
            self.capabilities.get(capability),
            Some(FieldValue::Bool(true))
        )
    }
}

/// The placeholder principal of a connection before its handshake completes.
pub(super) fn anonymous() -> Principal {
    Principal {
        user: Name::default(),
        vhost: Name::default(),
        impersonator: false,
        cancel_notify: false,
        blocked_notify: false,
        ignores_alarms: false,
        client_id: None,
    }
}

fn longstr(text: &str) -> FieldValue {
    FieldValue::LongStr(text.as_bytes().to_vec())
}

impl Connection {
    /// Handles the eight-byte protocol header. Returns the bytes consumed; 0 if it is incomplete.
    pub(super) fn protocol_header(&mut self, bytes: &[u8]) -> usize {
        match parse_protocol_header(bytes) {
            Ok(None) => 0,
            Ok(Some(_)) => {
                self.start();
                self.phase = Phase::Start;
                PROTOCOL_HEADER.len()
            }
            Err(_) => {
                self.core.out.extend_from_slice(&PROTOCOL_HEADER);
                self.phase = Phase::Closed;
                bytes.len()
            }
        }
    }

    fn start(&mut self) {
        let mut capabilities = FieldTable::default();
        for name in [
            "publisher_confirms",
            "exchange_exchange_bindings",
            "basic.nack",
            "consumer_cancel_notify",
            "connection.blocked",
            "consumer_priorities",
            "authentication_failure_close",
            "per_consumer_qos",
            "direct_reply_to",
        ] {
            capabilities.insert(name, FieldValue::Bool(true));
        }
        let mut properties = FieldTable::default();
        properties.insert("capabilities", FieldValue::Table(capabilities));
        properties.insert("cluster_name", longstr(&self.core.node.cluster_name()));
        // Clients choose their behaviour by product and version. For an unknown product Celery
        // assumes other basic.qos semantics and leaves workers idle.
        properties.insert("product", longstr("RabbitMQ"));
        properties.insert("version", longstr(leveret_topology::RABBITMQ_VERSION));
        let own = concat!("Leveret ", env!("CARGO_PKG_VERSION"));
        properties.insert("platform", longstr(own));
        properties.insert("copyright", longstr("Copyright (c) The Leveret authors"));
        properties.insert(
            "information",
            longstr("Licensed under the Apache License 2.0"),
        );
        let mechanisms: Vec<&str> = self.mechanisms().map(Mechanism::name).collect();
        let start = ConnectionStart {
            version_major: 0,
            version_minor: 9,
            server_properties: properties,
            mechanisms: mechanisms.join(" ").into_bytes(),
            locales: b"en_US".to_vec(),
        };
        self.core.send(0, start);
    }

    /// The SASL mechanisms to offer. As in RabbitMQ, EXTERNAL is offered on every TLS connection
    /// and refused later if there is no client certificate.
    fn mechanisms(&self) -> impl Iterator<Item = Mechanism> + '_ {
        let tls = self.handshake.as_ref().is_some_and(|h| h.peer.tls);
        let configured = self.core.node.config().access.mechanisms.as_slice();
        let within = self.handshake.as_ref().is_some_and(|h| h.peer.within);
        let offered: &[Mechanism] = match within {
            true => &[Mechanism::Plain],
            false => configured,
        };
        let offered = offered.iter().copied();
        offered.filter(move |m| *m != Mechanism::External || tls)
    }

    fn is_trusted(&self) -> bool {
        self.handshake.as_ref().is_some_and(|h| h.peer.trusted)
    }

    /// Handles a method on channel 0 during the handshake.
    ///
    /// # Errors
    /// Only a fault that waits for an answer. All other errors are handled here.
    pub(super) fn handshake_method(&mut self, method: Method) -> Result<(), Fault> {
        match (self.phase, method) {
            (Phase::Start, Method::ConnectionStartOk(m)) => return self.start_ok(&m),
            (Phase::Start, Method::ConnectionSecureOk(m)) => self.secure_ok(&m),
            (Phase::Tune, Method::ConnectionTuneOk(m)) => self.tune_ok(&m),
            (Phase::Open, Method::ConnectionOpen(m)) => return self.open(&m),
            (_, other) => self.abort(&format!("unexpected {} in the handshake", other.name())),
        }
        Ok(())
    }

    fn start_ok(&mut self, m: &ConnectionStartOk) -> Result<(), Fault> {
        let text = |name: &str| {
            let value = m.client_properties.get(name)?.as_longstr()?;
            Some(String::from_utf8_lossy(value).into_owned())
        };
        let client_name = text("connection_name");
        if client_name
            .as_deref()
            .is_some_and(leveret_node::accounts::is_mover)
        {
            self.core.outbox.set_mover();
            self.core.is_mover = true;
            self.core.is_migration = client_name.as_deref() == Some("leveret migrate");
        }
        let Some(handshake) = &mut self.handshake else {
            return Ok(());
        };
        if let Some(FieldValue::Table(capabilities)) = m.client_properties.get("capabilities") {
            handshake.capabilities = capabilities.clone();
        }
        handshake.client_name = client_name;
        let properties = leveret_topology::arguments_to_json(&m.client_properties);
        handshake.client_properties = properties.to_string().into();
        let wanted = m.mechanism.to_string_lossy().into_owned();
        let Some(mechanism) = self.mechanisms().find(|known| known.name() == wanted) else {
            self.abort(&format!("unsupported SASL mechanism '{wanted}'"));
            return Ok(());
        };
        if let Some(handshake) = &mut self.handshake {
            handshake.auth_mechanism = mechanism.name();
        }
        match self.credentials(mechanism, &m.response) {
            Ok(credentials) => return self.login(mechanism, credentials),
            Err(Malformed::Silent) => self.abort("malformed SASL response"),
            Err(Malformed::Refuse) => self.refuse_login(
                mechanism,
                "",
                match mechanism {
                    Mechanism::External => "no user name in a client certificate",
                    Mechanism::Plain | Mechanism::AmqPlain => "malformed SASL response",
                },
            ),
        }
        Ok(())
    }

    /// No supported mechanism has a second step.
    fn secure_ok(&mut self, _: &ConnectionSecureOk) {
        self.abort("unexpected connection.secure-ok");
    }

    /// Extracts user and password from a SASL response. EXTERNAL has no password.
    fn credentials(
        &self,
        mechanism: Mechanism,
        response: &[u8],
    ) -> Result<(String, Option<Vec<u8>>), Malformed> {
        let utf8 = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).map_err(|_| Malformed::Refuse);
        match mechanism {
            // RFC 4616: an authorisation identity may precede the first zero byte.
            Mechanism::Plain => {
                let mut parts = response.splitn(3, |b| *b == 0);
                let (_, user, password) = (parts.next(), parts.next(), parts.next());
                let (Some(user), Some(password)) = (user, password) else {
                    return Err(Malformed::Refuse);
                };
                if password.contains(&0) {
                    return Err(Malformed::Refuse);
                }
                Ok((utf8(user)?, Some(password.to_vec())))
            }
            // A field table without its length prefix, as defined by AMQP 0-8.
            Mechanism::AmqPlain => {
                let table = decode_table(response).map_err(|_| Malformed::Silent)?;
                let field = |name: &str| table.get(name).and_then(FieldValue::as_longstr);
                match (field("LOGIN"), field("PASSWORD")) {
                    (Some(user), Some(password)) => Ok((utf8(user)?, Some(password.to_vec()))),
                    _ => Err(Malformed::Silent),
                }
            }
            Mechanism::External => {
                let name = self
                    .handshake
                    .as_ref()
                    .and_then(|h| h.peer.certificate_name.clone());
                name.map(|name| (name, None)).ok_or(Malformed::Refuse)
            }
        }
    }

    fn login(
        &mut self,
        mechanism: Mechanism,
        (user, password): (String, Option<Vec<u8>>),
    ) -> Result<(), Fault> {
        let password = password.as_deref();
        let known = if user == INTERNAL_USER && self.is_trusted() {
            // A shovel forwards messages that other users published.
            Ok((user.clone(), true))
        } else if self.core.external.is_some() {
            self.core.log_in_externally(&user, password)?
        } else {
            self.log_in_stored_user(&user, password)
        };
        match known {
            Ok((user, impersonator)) => self.accept_login(mechanism, user, impersonator),
            Err(why) => self.refuse_login(mechanism, leveret_auth::printable_name(&user), &why),
        }
        Ok(())
    }

    /// Returns the user's name, and whether it is an impersonator.
    fn log_in_stored_user(
        &self,
        user: &str,
        password: Option<&[u8]>,
    ) -> Result<(String, bool), String> {
        let topology = self.core.node.topology();
        if let Some(password) = password {
            self.authenticate(&topology, user, password)?;
        }
        match topology.user(user) {
            Some(found) if user != INTERNAL_USER => {
                Ok((user.to_owned(), found.has_tag("impersonator")))
            }
            _ => Err(format!("user '{user}' - invalid credentials")),
        }
    }

    /// Sends connection.tune to an authenticated user, unless it is confined to loopback.
    fn accept_login(&mut self, mechanism: Mechanism, user: String, impersonator: bool) {
        let node = Arc::clone(&self.core.node);
        let loopback_only = node.config().access.loopback_users.contains(&user);
        let Some(handshake) = &mut self.handshake else {
            return;
        };
        if loopback_only && !handshake.peer.peer.ip().is_loopback() {
            let why = format!("user '{user}' can only connect via localhost");
            return self.refuse_login(mechanism, &user, &why);
        }
        handshake.user = Some(Name::from(user.as_str()));
        handshake.record_login(&node, &user, None);
        self.core.session.impersonator = impersonator;
        let limits = &node.config().limits;
        self.core.send(
            0,
            ConnectionTune {
                channel_max: limits.channel_max,
                frame_max: limits.frame_max,
                heartbeat: limits.heartbeat_s,
            },
        );
        self.phase = Phase::Tune;
    }

    /// Verifies a password. For a socket connection, fails without checking if its address has
    /// tried too many passwords.
    fn authenticate(&self, topology: &Topology, user: &str, password: &[u8]) -> Result<(), String> {
        let verify = || topology.authenticate(user, password).map(|_| ());
        let peer = self.handshake.as_deref().map(Handshake::peer);
        let Some(peer) = peer.filter(|peer| !peer.within) else {
            return verify();
        };
        let (node, from) = (&self.core.node, peer.peer.ip());
        let guesses = &node.logins().guesses;
        let verified = guesses.verify((from, user, password), node.now_ms(), verify);
        verified.unwrap_or_else(|| {
            Err(format!(
                "user '{user}' - too many different passwords were tried from this address, wait"
            ))
        })
    }

    /// Refuses a login: with 403 if the client announced `authentication_failure_close` (RabbitMQ
    /// extension), otherwise by closing the socket.
    fn refuse_login(&mut self, mechanism: Mechanism, user: &str, why: &str) {
        tracing::warn!(
            connection = self.log_name(),
            mechanism = mechanism.name(),
            "login refused: {why}"
        );
        if let Some(handshake) = &self.handshake {
            handshake.record_login(&self.core.node, user, Some(why));
        }
        let wants_close = self
            .handshake
            .as_ref()
            .is_some_and(|h| h.has_capability("authentication_failure_close"));
        if !wants_close {
            return self.abort("login refused");
        }
        let text = format!(
            "Login was refused using authentication mechanism {}. For details see the broker logfile.",
            mechanism.name()
        );
        self.core.send(
            0,
            ConnectionClose {
                reply_code: ReplyCode::AccessRefused.code(),
                reply_text: ReplyCode::AccessRefused.text(&text),
                class_id: 0,
                method_id: 0,
            },
        );
        self.phase = Phase::Closing;
    }

    /// Handles connection.tune-ok. The client may lower the offered limits but not exceed them.
    fn tune_ok(&mut self, m: &ConnectionTuneOk) {
        let limits = &self.core.node.config().limits;
        let within = |asked: u32, offered: u32| offered == 0 || (asked != 0 && asked <= offered);
        if !within(m.frame_max, limits.frame_max)
            || (m.frame_max != 0 && m.frame_max < leveret_protocol::frame::FRAME_MIN_SIZE)
        {
            return self.abort("frame_max out of bounds in connection.tune-ok");
        }
        if !within(u32::from(m.channel_max), u32::from(limits.channel_max)) {
            return self.abort("channel_max out of bounds in connection.tune-ok");
        }
        self.core.frame_max = m.frame_max;
        if self.core.is_mover && m.frame_max != 0 {
            self.core.frame_slack = 64 << 10;
        }
        self.channel_max = m.channel_max;
        self.heartbeat_s = m.heartbeat;
        self.phase = Phase::Open;
    }

    fn open(&mut self, m: &ConnectionOpen) -> Result<(), Fault> {
        let user = self.handshake.as_ref().and_then(|h| h.user.clone());
        let user = user.unwrap_or_default();
        let vhost = Name::from(m.virtual_host.to_string_lossy().as_ref());
        let limited = self.core.node.topology().limits_connections(&user, &vhost);
        let elsewhere = match limited {
            true => self.core.in_use_elsewhere(&user, &vhost)?,
            false => InUse::default(),
        };
        let mut decided = Ok(());
        if self.core.external.is_some() {
            let check = |core: &Core| core.node.topology().check_vhost_access(&user, &vhost);
            decided = self.core.try_authorized(check)?;
        }
        let Some(handshake) = self.handshake.take() else {
            return Ok(());
        };
        let session = &mut self.core.session;
        session.user = user.clone();
        session.vhost = vhost.clone();
        session.cancel_notify = handshake.has_capability("consumer_cancel_notify");
        session.blocked_notify = handshake.has_capability("connection.blocked");
        session.ignores_alarms = handshake.peer.for_http;
        let info = Arc::new(ConnectionInfo {
            opened_ms: self.core.node.now_ms(),
            id: self.core.id,
            user: user.clone(),
            vhost: vhost.clone(),
            name: handshake.peer.name(),
            peer: handshake.peer.peer,
            local: handshake.peer.local,
            tls: handshake.peer.tls,
            for_http: handshake.peer.for_http,
            client_name: handshake.client_name.as_deref().map(Box::from),
            client_properties: handshake.client_properties.clone(),
            auth_mechanism: handshake.auth_mechanism,
            channel_max: self.channel_max,
            frame_max: self.core.frame_max,
            heartbeat_s: self.heartbeat_s,
            channels: std::sync::atomic::AtomicUsize::new(0),
            hung_up: std::sync::atomic::AtomicBool::new(false),
            traffic: Traffic::default(),
            flows: parking_lot::Mutex::default(),
            outbox: Arc::clone(&self.core.outbox),
        });
        let node = Arc::clone(&self.core.node);
        // Use one read guard for both checks. A second guard could deadlock behind a writer that
        // waits for the first.
        let topology = node.topology();
        // The virtual host or a stored user may have been deleted since a backend's decision.
        let check = || topology.check_vhost_access(&user, &vhost);
        let decided = decided.and_then(|()| self.core.with_known_decisions(check));
        let admitted = decided.and_then(|()| {
            leveret_node::backup::check_not_held(&topology, &vhost)?;
            node.connections().insert(Arc::clone(&info), |here| {
                let open = here + elsewhere;
                topology.check_connection_limits(&user, &vhost, open.in_vhost, open.of_user)
            })
        });
        drop(topology);
        self.handshake = Some(handshake);
        if let Err(refusal) = admitted {
            let (class_id, method_id) = (10, 40);
            self.close(
                Fault::hard(refusal.reply_code, refusal.text),
                class_id,
                method_id,
            );
            return Ok(());
        }
        if node.connections().is_closing() {
            node.connections().remove(info.id);
            let text = leveret_node::STOPPED;
            self.close(Fault::hard(ReplyCode::ConnectionForced, text), 0, 0);
            return Ok(());
        }
        let client = self
            .handshake
            .take()
            .and_then(|h| h.client_name)
            .unwrap_or_default();
        tracing::info!(connection = %info.name, %user, %vhost, client, "connection opened");
        crate::events::connection_created(&node, &info);
        self.info = Some(info);
        self.core.counts.connections_opened += 1;
        self.core.send(0, ConnectionOpenOk::default());
        self.phase = Phase::Running;
        self.core.close_at_expiry();
        self.core.start_rechecks();
        if self.core.node.tracing().epoch() > 0 {
            self.core.refresh_tap();
        }
        if let Some(reason) = self.core.node.alarms().reason() {
            self.set_blocked(Some(reason));
        }
        Ok(())
    }
}

/// How to respond to a malformed SASL response, following RabbitMQ.
enum Malformed {
    /// Close the socket.
    Silent,
    /// Respond as to a wrong password.
    Refuse,
}
