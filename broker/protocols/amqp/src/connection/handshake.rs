//! The handshake: protocol header, start, SASL, tune, open (AMQP 0-9-1 section 2.2.4).
//!
//! As in RabbitMQ, most errors close the socket without a reply, so that an unauthenticated client
//! learns nothing. The exceptions are a refused virtual host, and a refused login if the client
//! announced `authentication_failure_close`.

use leveret_amqp_codec::content::CONTENT_HEADER_HEAD;
use leveret_amqp_codec::frame::{FRAME_OVERHEAD, PROTOCOL_HEADER, parse_protocol_header};
use leveret_amqp_codec::method::{
    ConnectionClose, ConnectionOpen, ConnectionOpenOk, ConnectionSecureOk, ConnectionStart,
    ConnectionStartOk, ConnectionTune, ConnectionTuneOk,
};
use leveret_amqp_codec::{FieldTable, FieldValue, Method, ReplyCode};
use leveret_config::Mechanism;
use leveret_node::session::driver::Parsed;
use leveret_node::session::{ClientSession, Credentials, Fault, Negotiated};

use super::{Connection, Phase};

/// The header with which a load balancer's health check asks for the broker's version of AMQP.
const VERSION_QUERY: &[u8] = b"AMQP\0\0\0\0";

/// The frame size during the handshake if a token may be sent and none is configured.
const TOKEN_FRAME_BYTES: u32 = 128 << 10;

/// What the handshake has learned about the client so far.
#[derive(Debug, Default)]
pub struct Handshake {
    capabilities: FieldTable,
    client_name: Option<String>,
    client_properties: Box<str>,
}

impl Handshake {
    fn has_capability(&self, capability: &str) -> bool {
        matches!(
            self.capabilities.get(capability),
            Some(FieldValue::Bool(true))
        )
    }
}

/// The client property in which an in-process client names its virtual host before the login.
const VHOST_PROPERTY: &str = "leveret.vhost";

/// The connection name of Leveret's CLI. After its login, it gets the node's ports in a reserved
/// field of connection.open-ok.
const COMMAND_LINE: &str = "leveret command line";

/// The maximum frame size until connection.tune-ok.
pub(super) fn initial_frame_max(client: &ClientSession) -> u32 {
    let config = client.config();
    let is_in_process = client.login.peer().is_some_and(|peer| peer.within);
    let is_given = config.explicit.initial_frame_max;
    let has_tokens = client.login.accepts_tokens() && (is_in_process || !is_given);
    let least = if has_tokens { TOKEN_FRAME_BYTES } else { 4096 };
    config.limits.initial_frame_max.max(least)
}

fn longstr(text: &str) -> FieldValue {
    FieldValue::LongStr(text.as_bytes().to_vec())
}

impl Connection {
    /// Handles the eight-byte protocol header.
    pub(super) fn protocol_header(&mut self, bytes: &[u8]) -> Parsed {
        match parse_protocol_header(bytes) {
            Ok(None) => Parsed::Incomplete,
            Ok(Some(_)) => {
                self.start();
                self.phase = Phase::Start;
                Parsed::Consumed(PROTOCOL_HEADER.len())
            }
            Err(_) => {
                if !bytes.starts_with(VERSION_QUERY) {
                    let start = bytes.get(..PROTOCOL_HEADER.len()).unwrap_or(bytes);
                    let reason = format!(
                        "the client sent '{}', which is no protocol header of AMQP 0-9-1 or 1.0",
                        start.escape_ascii()
                    );
                    self.core.client.log_close(&reason, None);
                }
                self.core.out.extend_from_slice(&PROTOCOL_HEADER);
                self.phase = Phase::Closed;
                Parsed::Consumed(bytes.len())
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
        properties.insert("cluster_name", longstr(&self.core.client.cluster_name()));
        // Clients choose their behaviour by product and version. For an unknown product Celery
        // assumes other basic.qos semantics and leaves workers idle.
        properties.insert("product", longstr("RabbitMQ"));
        properties.insert("version", longstr(self.core.client.rabbitmq_version()));
        let own = concat!("Leveret ", env!("CARGO_PKG_VERSION"));
        properties.insert("platform", longstr(own));
        if self.core.client.takes_messages_back() {
            properties.insert("takes_messages_back", FieldValue::Bool(true));
        }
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
        let tls = self.core.client.login.peer().is_some_and(|peer| peer.tls);
        let configured = self.core.client.config().access.mechanisms.as_slice();
        let within = self
            .core
            .client
            .login
            .peer()
            .is_some_and(|peer| peer.within);
        let offered = if within {
            &[Mechanism::Plain]
        } else {
            configured
        };
        let offered = offered.iter().copied();
        offered.filter(move |m| *m != Mechanism::External || tls)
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
            (_, other) => {
                self.refuse_handshake(&format!("unexpected {} in the handshake", other.name()))
            }
        }
        Ok(())
    }

    fn start_ok(&mut self, m: &ConnectionStartOk) -> Result<(), Fault> {
        let text = |name: &str| {
            let value = m.client_properties.get(name)?.as_longstr()?;
            Some(String::from_utf8_lossy(value).into_owned())
        };
        let client_name = text("connection_name");
        let Some(handshake) = &mut self.handshake else {
            return Ok(());
        };
        if let Some(FieldValue::Table(capabilities)) = m.client_properties.get("capabilities") {
            handshake.capabilities = capabilities.clone();
        }
        handshake.client_name = client_name;
        let mut properties = leveret_topology::arguments_to_json(&m.client_properties);
        // As in RabbitMQ, the backends get the virtual host of an in-process client with its login.
        let is_in_process = self
            .core
            .client
            .login
            .peer()
            .is_some_and(|peer| peer.within);
        if is_in_process && let Some(vhost) = text(VHOST_PROPERTY) {
            self.core.client.login.announce(&vhost, None);
            if let Some(shown) = properties.as_object_mut() {
                shown.remove(VHOST_PROPERTY);
            }
        }
        handshake.client_properties = properties.to_string().into();
        let wanted = m.mechanism.to_string_lossy().into_owned();
        let Some(mechanism) = self.mechanisms().find(|known| known.name() == wanted) else {
            self.refuse_handshake(&format!("unsupported SASL mechanism '{wanted}'"));
            return Ok(());
        };
        let Some(credentials) = Credentials::from_sasl(mechanism, &m.response) else {
            self.refuse_handshake("malformed SASL response");
            return Ok(());
        };
        match self.core.client.log_in(mechanism.name(), credentials) {
            Ok(()) => self.tune(),
            Err(fault) if fault.waits => return Err(fault),
            Err(fault) => self.refuse_login(&fault),
        }
        Ok(())
    }

    /// No supported mechanism has a second step.
    fn secure_ok(&mut self, _: &ConnectionSecureOk) {
        self.refuse_handshake("unexpected connection.secure-ok");
    }

    fn tune(&mut self) {
        let limits = &self.core.client.config().limits;
        let tune = ConnectionTune {
            channel_max: limits.channel_max,
            frame_max: limits.frame_max,
            heartbeat: limits.heartbeat_s,
        };
        self.core.send(0, tune);
        self.phase = Phase::Tune;
    }

    /// Refuses a login: with 403 if the client announced `authentication_failure_close` (RabbitMQ
    /// extension), otherwise by closing the socket.
    fn refuse_login(&mut self, fault: &Fault) {
        let wants_close = self
            .handshake
            .as_ref()
            .is_some_and(|h| h.has_capability("authentication_failure_close"));
        if !wants_close {
            return self.refuse_handshake("login refused");
        }
        self.core.send(
            0,
            ConnectionClose {
                reply_code: fault.code.code(),
                reply_text: fault.code.text(&fault.text),
                class_id: 0,
                method_id: 0,
            },
        );
        self.phase = Phase::Closing;
    }

    /// Handles connection.tune-ok. The client may lower the offered limits but not exceed them.
    fn tune_ok(&mut self, m: &ConnectionTuneOk) {
        let limits = &self.core.client.config().limits;
        let within = |asked: u32, offered: u32| offered == 0 || (asked != 0 && asked <= offered);
        if !within(m.frame_max, limits.frame_max)
            || (m.frame_max != 0 && m.frame_max < leveret_amqp_codec::frame::FRAME_MIN_SIZE)
        {
            return self.refuse_handshake("frame_max out of bounds in connection.tune-ok");
        }
        if !within(u32::from(m.channel_max), u32::from(limits.channel_max)) {
            return self.refuse_handshake("channel_max out of bounds in connection.tune-ok");
        }
        self.core.frame_max = m.frame_max;
        self.channel_max = m.channel_max;
        self.heartbeat_s = m.heartbeat;
        self.phase = Phase::Open;
    }

    fn open(&mut self, m: &ConnectionOpen) -> Result<(), Fault> {
        let Some(handshake) = &self.handshake else {
            return Ok(());
        };
        let negotiated = Negotiated {
            client_name: handshake.client_name.as_deref(),
            client_properties: Some(&handshake.client_properties),
            client_id: None,
            channel_max: self.channel_max,
            frame_max: self.core.frame_max,
            heartbeat_s: self.heartbeat_s,
            cancel_notify: handshake.has_capability("consumer_cancel_notify"),
            blocked_notify: handshake.has_capability("connection.blocked"),
        };
        let is_in_process = self
            .core
            .client
            .login
            .peer()
            .is_some_and(|peer| peer.within);
        let vhost = super::name(&m.virtual_host);
        if let Err(fault) = self.core.client.open(vhost, &negotiated) {
            match fault.code {
                _ if fault.waits => return Err(fault),
                ReplyCode::ConnectionForced => self.close(fault, 0, 0),
                _ => self.close(fault, 10, 40),
            }
            return Ok(());
        }
        if self.core.client.principal().is_mover && handshake.has_capability("leveret.originals") {
            self.core.client.deliveries.keep_originals();
        }
        if self.core.client.principal().is_mover && handshake.has_capability("leveret.bcc") {
            self.core.client.deliver_hidden_keys();
        }
        let mut open_ok = ConnectionOpenOk::default();
        if handshake.client_name.as_deref() == Some(COMMAND_LINE) {
            let ports = self.core.client.ports();
            open_ok.known_hosts = ports.as_str().try_into().unwrap_or_default();
        }
        self.handshake = None;
        // A mover would lose the omitted headers for good.
        if !self.core.client.principal().is_mover && !is_in_process && self.core.frame_max != 0 {
            self.core.properties_max =
                self.core.frame_max - (FRAME_OVERHEAD + CONTENT_HEADER_HEAD) as u32;
        }
        if self.core.client.principal().is_mover && self.core.frame_max != 0 {
            self.core.frame_slack = 64 << 10;
        }
        self.core.send(0, open_ok);
        self.phase = Phase::Running;
        Ok(())
    }
}
