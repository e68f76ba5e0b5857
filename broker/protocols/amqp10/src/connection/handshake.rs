//! The protocol headers, the SASL login (part 5.3), and the open and close of a connection.

use leveret_amqp10_codec::Value::{self, Binary, Encoded, Null, Symbol, Ubyte, Uint, Ushort};
use leveret_amqp10_codec::descriptor::{
    CLOSE, OPEN, SASL_CHALLENGE, SASL_MECHANISMS, SASL_OUTCOME,
};
use leveret_amqp10_codec::encode::{self, SYMBOL};
use leveret_amqp10_codec::message::table::to_table;
use leveret_amqp10_codec::{AMQP_HEADER, SASL_HEADER};
use leveret_config::Mechanism;
use leveret_node::session::driver::Parsed;
use leveret_node::session::{ClientSession, Credentials, Heartbeats, Negotiated};
use leveret_topology::{Name, RABBITMQ_4_VERSION, arguments_to_json};

use super::{Connection, Phase};
use crate::error::{Error, INVALID_FIELD, NOT_ALLOWED, Result, UNAUTHORIZED};

/// The smallest maximum frame size that the standard allows.
const FRAME_BYTES_MIN: u32 = 512;
/// The least limit on a frame before the connection is open.
const LOGIN_FRAME_BYTES: u32 = 8 << 10;
/// The same if the login may carry a token, and the limit afterwards if `frame_max` sets none.
const LARGE_FRAME_BYTES: u32 = 128 << 10;
/// The shortest idle timeout that a client may ask for.
const IDLE_MS_MIN: u64 = 200;

const SASL_OK: Value<'_> = Ubyte(0);
const SASL_REFUSED: Value<'_> = Ubyte(1);

pub fn initial_frame_max(client: &ClientSession) -> usize {
    let least = if client.login.accepts_tokens() {
        LARGE_FRAME_BYTES
    } else {
        LOGIN_FRAME_BYTES
    };
    client.config().limits.initial_frame_max.max(least) as usize
}

/// Reads a response of RFC 4616: an authorisation identity, a user and a password.
fn plain(response: &[u8]) -> Option<Credentials> {
    let mut parts = response.splitn(3, |byte| *byte == 0).skip(1);
    let user = std::str::from_utf8(parts.next()?).ok()?;
    Some(Credentials::Secret(user.to_owned(), parts.next()?.to_vec()))
}

impl Connection {
    /// Answers with the header that the broker expects.
    pub(super) fn protocol_header(&mut self, input: &[u8]) -> Parsed {
        let Some(header) = input.first_chunk() else {
            return Parsed::Incomplete;
        };
        let expected = if self.phase == Phase::SaslHeader {
            SASL_HEADER
        } else {
            AMQP_HEADER
        };
        self.wire.output.buffer().extend_from_slice(&expected);
        if *header != expected {
            let text = "unexpected protocol header; an AMQP 1.0 client must use SASL";
            self.client.log_close(text, None);
            self.phase = Phase::Closed;
        } else if self.phase == Phase::SaslHeader {
            let mechanisms = encode::array(SYMBOL, &self.mechanisms());
            self.wire.send(0, SASL_MECHANISMS, &[Encoded(&mechanisms)]);
            self.phase = Phase::SaslInit;
        } else {
            self.phase = Phase::Open;
        }
        Parsed::Consumed(header.len())
    }

    fn mechanisms(&self) -> Vec<&'static str> {
        let has_certificate = self
            .client
            .login
            .peer()
            .is_some_and(|peer| peer.certificate_name.is_some());
        let configured = self.client.config().access.mechanisms.iter().copied();
        let usable = configured
            .filter(|it| *it == Mechanism::Plain || *it == Mechanism::External && has_certificate);
        usable
            .map(Mechanism::name)
            .chain(self.client.login.allows_anonymous().then_some("ANONYMOUS"))
            .collect()
    }

    pub(super) fn log_in(&mut self, wanted: &str, response: Option<&[u8]>) -> Result {
        let Some(mechanism) = self.mechanisms().into_iter().find(|it| *it == wanted) else {
            return Err(Error::connection(
                UNAUTHORIZED,
                format!("unsupported SASL mechanism {wanted:?}"),
            ));
        };
        let credentials = match (mechanism, response) {
            ("ANONYMOUS", _) => Credentials::Anonymous,
            ("EXTERNAL", _) => Credentials::Certificate,
            (_, Some(response)) => plain(response).unwrap_or(Credentials::Malformed),
            (_, None) => {
                self.wire.send(0, SASL_CHALLENGE, &[Binary(&[])]);
                self.phase = Phase::SaslResponse;
                return Ok(());
            }
        };
        self.client.log_in(mechanism, credentials)?;
        self.wire.send(0, SASL_OUTCOME, &[SASL_OK]);
        self.phase = Phase::AmqpHeader;
        Ok(())
    }

    pub(super) fn open(&mut self, performative: Value<'_>) -> Result {
        let [
            container,
            hostname,
            frame_max,
            _,
            idle_ms,
            _,
            _,
            _,
            _,
            properties,
        ] = performative.fields()?;
        let (remote_frame_max, idle_ms) = (
            frame_max.number_or(u32::MAX)?,
            idle_ms.number_or(0_u32)?.into(),
        );
        if remote_frame_max < FRAME_BYTES_MIN || (1..IDLE_MS_MIN).contains(&idle_ms) {
            let text = format!(
                "max-frame-size must be at least {FRAME_BYTES_MIN}, and idle-time-out at least {IDLE_MS_MIN}"
            );
            return Err(Error::connection(INVALID_FIELD, text));
        }
        let (config, settings) = (self.client.config(), &self.client.protocols().amqp10);
        let vhost = hostname.text().and_then(|it| it.strip_prefix("vhost:"));
        let vhost = Name::from(
            vhost
                .or(settings.default_vhost.as_deref())
                .unwrap_or(&config.access.default_vhost),
        );
        let client_properties = arguments_to_json(&to_table(properties)?).to_string();
        let negotiated = Negotiated {
            client_name: properties
                .get("connection_name")
                .unwrap_or(container)
                .text(),
            client_properties: Some(&client_properties),
            channel_max: settings.session_max,
            frame_max: Some(config.limits.frame_max)
                .filter(|it| *it > 0)
                .unwrap_or(LARGE_FRAME_BYTES),
            heartbeat_s: config.limits.heartbeat_s,
            cancel_notify: true,
            ..Negotiated::default()
        };
        let id = container.text().map(|id| ("container_id", id.to_owned()));
        self.client.login.add_facts(id);
        let is_short = |id: &&str| id.len() <= super::attach::LABEL_BYTES_MAX;
        self.container = container.text().filter(is_short).map(Box::from);
        self.client.open(vhost, &negotiated)?;
        self.frame_max = negotiated.frame_max.max(FRAME_BYTES_MIN) as usize;
        self.remote_frame_max = self.frame_max.min(remote_frame_max as usize);
        self.heartbeats = Heartbeats {
            send_ms: idle_ms / 2,
            timeout_ms: u64::from(negotiated.heartbeat_s) * 2000,
        };
        self.wire.has_sent_times = self.client.config().interceptors.stamps_deliveries;
        self.send_open();
        self.phase = Phase::Running;
        // A new connection has never had credit, so none of its messages can be in flight.
        self.intake.alarm_allowance = self.client.flow.alarm().map(|_| 0);
        Ok(())
    }

    fn send_open(&mut self) {
        let (node, cluster) = (self.client.own_node(), self.client.cluster_name());
        // RabbitMQ's clients refuse any other product, and choose their features by the version.
        let properties = [
            ("product", "RabbitMQ"),
            // RabbitMQ 3 has no native AMQP 1.0, so clients see at least version 4.
            (
                "version",
                self.client.rabbitmq_version().max(RABBITMQ_4_VERSION),
            ),
            ("platform", concat!("Leveret ", env!("CARGO_PKG_VERSION"))),
            ("node", node),
            ("cluster_name", &cluster),
        ];
        let properties =
            encode::map(properties.map(|(key, value)| (Symbol(key.as_bytes()), value.into())));
        let capabilities = encode::array(SYMBOL, &["LINK_PAIR_V1_0", "ANONYMOUS-RELAY"]);
        let fields = [
            node.into(),
            Null,
            Uint(self.frame_max as u32),
            Ushort(self.client.protocols().amqp10.session_max.saturating_sub(1)),
            Uint(u32::from(self.client.config().limits.heartbeat_s) * 500),
            Null,
            Null,
            Encoded(&capabilities),
            Null,
            Encoded(&properties),
        ];
        self.wire.send(0, OPEN, &fields);
    }

    /// Closes the connection with an error, in the form that its phase has for that.
    pub(super) fn close(&mut self, error: &Error) {
        match self.phase {
            Phase::Closing | Phase::Closed => return,
            Phase::Finishing => return self.finish_close(),
            _ => self.client.log_close(&error.described(), None),
        }
        self.release();
        match self.phase {
            Phase::Running => {}
            // RabbitMQ refuses a virtual host or a connection beyond a limit without a frame. Its
            // Python client would answer a close by reconnecting forever.
            Phase::Open if error.condition == NOT_ALLOWED => return self.phase = Phase::Closed,
            Phase::Open => {
                // This property tells a client that a close follows.
                let failed = encode::map([(
                    Symbol(b"amqp:connection-establishment-failed"),
                    Value::Bool(true),
                )]);
                let mut fields = [Null; 10];
                (fields[0], fields[9]) = (self.client.own_node().into(), Encoded(&failed));
                self.wire.send(0, OPEN, &fields);
            }
            _ => {
                self.phase = Phase::Closed;
                return self.wire.send(0, SASL_OUTCOME, &[SASL_REFUSED]);
            }
        }
        self.wire.send(0, CLOSE, &[Encoded(&error.encode())]);
        self.phase = Phase::Closing;
    }

    /// Answers the client's close once its exclusive queues are deleted on every node.
    pub(super) fn close_for_client(&mut self) -> Result {
        self.phase = Phase::Finishing;
        self.wire.sessions.clear();
        self.client.close(&mut self.channels)?;
        self.finish_close();
        Ok(())
    }

    pub(super) fn finish_close(&mut self) {
        self.client.end_request();
        self.wire.send(0, CLOSE, &[]);
        self.phase = Phase::Closed;
    }
}
