//! The handshake: peer properties, SASL, Tune, Open and command versions. A client may repeat the
//! SASL step later, to renew its login.

use std::collections::BTreeSet;

use leveret_config::Mechanism;
use leveret_node::RenewalError;
use leveret_node::session::{ClientSession, Credentials, Fault, Heartbeats, Lifecycle, Negotiated};
use leveret_stream_codec::{Code, CommandVersion, Key, Request, ResponseBody, ServerFrame};
use leveret_topology::Permission;
use serde_json::Value;

use super::dispatch::unexpected_frame;
use super::{CHANNEL, Connection};
use crate::error::{Error, Result};

/// The default limits on a frame of the handshake, without and with a backend that takes tokens.
const INITIAL_FRAME_BYTES: u32 = 8 << 10;
const TOKEN_FRAME_BYTES: u32 = 128 << 10;
/// The frame size that the broker proposes by default.
const FRAME_BYTES: u32 = 1 << 20;
/// The default limit on a client's frame. rstream ignores the negotiated size and sends all that it
/// has collected, which RabbitMQ 4.2 accepts.
const INPUT_FRAME_BYTES: usize = 128 << 20;
/// A frame may also exceed the largest message by this much.
const FRAME_EXCESS_BYTES: u64 = 1 << 20;
/// Intervals without input after which a client counts as gone.
const MISSED_HEARTBEATS: u64 = 2;
const ANONYMOUS: &str = "ANONYMOUS";

/// The commands that RabbitMQ lists from 3.13 on, in its order. rstream takes the second for Publish.
const LISTED_COMMANDS: [Key; 19] = [
    Key::DECLARE_PUBLISHER,
    Key::PUBLISH,
    Key::QUERY_PUBLISHER_SEQUENCE,
    Key::DELETE_PUBLISHER,
    Key::SUBSCRIBE,
    Key::CREDIT,
    Key::STORE_OFFSET,
    Key::QUERY_OFFSET,
    Key::UNSUBSCRIBE,
    Key::CREATE,
    Key::DELETE,
    Key::METADATA,
    Key::CLOSE,
    Key::HEARTBEAT,
    Key::ROUTE,
    Key::PARTITIONS,
    Key::STREAM_STATS,
    Key::CREATE_SUPER_STREAM,
    Key::DELETE_SUPER_STREAM,
];

/// What the handshake has learned so far.
#[derive(Default)]
pub(super) struct Handshake {
    client_properties: Value,
    /// The mechanism with which the client has logged in.
    mechanism: Option<&'static str>,
    /// The frame size and the heartbeat interval, once Tune is answered.
    tuned: Option<(u32, u32)>,
}

pub(super) fn initial_frame_max(client: &ClientSession) -> usize {
    let default = if client.login.accepts_tokens() {
        TOKEN_FRAME_BYTES
    } else {
        INITIAL_FRAME_BYTES
    };
    client
        .protocols()
        .stream
        .initial_frame_max
        .unwrap_or(default) as usize
}

fn credentials(mechanism: &str, data: &[u8]) -> Credentials {
    let all = [Mechanism::Plain, Mechanism::AmqPlain, Mechanism::External];
    match all.into_iter().find(|known| known.name() == mechanism) {
        Some(known) => Credentials::from_sasl(known, data).unwrap_or(Credentials::Malformed),
        None => Credentials::Anonymous,
    }
}

fn properties(pairs: &[(&str, &str)]) -> ResponseBody {
    ResponseBody::Properties(
        pairs
            .iter()
            .map(|&(name, value)| (name.into(), value.into()))
            .collect(),
    )
}

impl Connection {
    pub(super) fn serve_handshake(&mut self, request: Request<'_>) -> Result<ResponseBody> {
        match (request, self.handshake.mechanism, self.handshake.tuned) {
            (Request::PeerProperties { properties: given }, None, _) => {
                self.handshake.client_properties = Value::from_iter(given);
                // The JavaScript client reads only one batch of a chunk, and numbers its messages
                // from 0. It then skips those that seem to precede the subscription's start.
                self.writer.unpacks_batches =
                    self.handshake.client_properties["platform"] == "javascript";
                // Clients choose their features by the version.
                Ok(properties(&[
                    ("cluster_name", &self.client.cluster_name()),
                    ("copyright", "Copyright (c) The Leveret authors"),
                    ("information", "Licensed under the Apache License 2.0"),
                    ("platform", concat!("Leveret ", env!("CARGO_PKG_VERSION"))),
                    ("product", "RabbitMQ"),
                    ("version", self.client.rabbitmq_version()),
                ]))
            }
            (Request::SaslHandshake, None, _) => Ok(ResponseBody::Names(
                self.mechanisms().map(String::from).collect(),
            )),
            (Request::SaslAuthenticate { mechanism, data }, None, _) => {
                self.log_in(mechanism, data)
            }
            (Request::Open { vhost }, _, Some(tuned)) => {
                self.open(vhost, tuned)
                    .map_err(|fault| Error::fatal(Code::VIRTUAL_HOST_ACCESS_FAILURE, fault))?;
                let (host, port) = self.advertised_address();
                Ok(properties(&[
                    ("advertised_host", &host),
                    ("advertised_port", &port.to_string()),
                ]))
            }
            _ => Err(unexpected_frame()),
        }
    }

    fn mechanisms(&self) -> impl Iterator<Item = &'static str> {
        let configured = &self.client.config().access.mechanisms;
        let offers_external = self.client.login.peer().is_some_and(|peer| peer.tls)
            && (self.settings().ssl_cert_login || configured.contains(&Mechanism::External));
        let with_secret = configured
            .iter()
            .copied()
            .filter(|known| *known != Mechanism::External);
        with_secret
            .chain(offers_external.then_some(Mechanism::External))
            .map(Mechanism::name)
            .chain(self.client.login.allows_anonymous().then_some(ANONYMOUS))
    }

    fn log_in(&mut self, wanted: &str, data: &[u8]) -> Result<ResponseBody> {
        let Some(mechanism) = self.mechanisms().find(|offered| *offered == wanted) else {
            let reason = format!("unsupported SASL mechanism {wanted:?}");
            return Err(Error::Fatal(Code::SASL_MECHANISM_NOT_SUPPORTED, reason));
        };
        let credentials = credentials(mechanism, data);
        let code = match &credentials {
            Credentials::Malformed => Code::SASL_ERROR,
            Credentials::Secret(user, secret)
                if self.client.login.check_locality(user, secret).is_err() =>
            {
                Code::AUTHENTICATION_FAILURE_LOOPBACK
            }
            _ => Code::AUTHENTICATION_FAILURE,
        };
        self.client
            .log_in(mechanism, credentials)
            .map_err(|fault| Error::fatal(code, fault))?;
        self.handshake.mechanism = Some(mechanism);
        Ok(ResponseBody::Empty)
    }

    pub(super) fn propose_tune(&mut self) {
        let (frame_max, heartbeat_s) = (
            self.settings().frame_max.unwrap_or(FRAME_BYTES),
            self.settings().heartbeat_s.into(),
        );
        self.writer.send(&ServerFrame::Tune {
            frame_max,
            heartbeat_s,
        });
    }

    pub(super) fn tune(&mut self, frame_max: u32, heartbeat_s: u32) -> Result {
        self.handshake.mechanism.ok_or_else(unexpected_frame)?;
        let frame_max = match (frame_max, self.settings().frame_max.unwrap_or(FRAME_BYTES)) {
            (0, limit) | (limit, 0) => limit,
            (asked, configured) => asked.min(configured),
        };
        self.handshake.tuned = Some((frame_max, heartbeat_s));
        Ok(())
    }

    fn open(
        &mut self,
        vhost: &str,
        (frame_max, heartbeat_s): (u32, u32),
    ) -> std::result::Result<(), Fault> {
        // The request is repeated after this step if the channel has to wait.
        if !self.client.is_open() {
            let given = &self.handshake.client_properties;
            let json = given.is_object().then(|| given.to_string());
            let negotiated = Negotiated {
                client_name: given["connection_name"].as_str(),
                client_properties: json.as_deref(),
                channel_max: 1,
                frame_max,
                heartbeat_s: heartbeat_s.try_into().unwrap_or(u16::MAX),
                cancel_notify: true,
                ..Negotiated::default()
            };
            self.client.open(vhost.into(), &negotiated)?;
            self.client.end_request();
            self.client.begin_request();
        }
        let mut channel = self.client.open_channel(CHANNEL)?;
        channel.select_confirms()?;
        self.client.publisher.confirm_by_group();
        self.channels = [None, Some(Box::new(channel))];
        self.handshake.client_properties = Value::Null;
        let bound = (self.client.body_bytes_max() + FRAME_EXCESS_BYTES) as usize;
        self.writer.frame_max = match frame_max {
            0 => bound,
            negotiated => bound.min(negotiated as usize),
        };
        self.input_frame_max = match self.settings().frame_max {
            None | Some(0) => bound.max(INPUT_FRAME_BYTES),
            Some(configured) => bound.max(INPUT_FRAME_BYTES).min(configured as usize),
        };
        let send_ms = u64::from(heartbeat_s) * 1000;
        self.heartbeats = Heartbeats {
            send_ms,
            timeout_ms: send_ms * MISSED_HEARTBEATS,
        };
        self.lifecycle = Lifecycle::Open;
        Ok(())
    }

    pub(super) fn exchange_versions(&mut self, given: &[CommandVersion]) -> ResponseBody {
        self.writer.sends_committed_offset |= given
            .iter()
            .any(|command| command.key == Key::DELIVER && command.max >= 2);
        // The command is served in every mode, but clients of RabbitMQ 4.2 fail on an unknown key.
        let resolves = self.client.compatibility().lists_resolve_offset_spec;
        let further = resolves.then_some(Key::RESOLVE_OFFSET_SPEC);
        let versions = LISTED_COMMANDS
            .into_iter()
            .chain(further)
            .map(|key| CommandVersion {
                key,
                min: 1,
                max: if key == Key::PUBLISH { 2 } else { 1 },
            });
        ResponseBody::Versions(versions.collect())
    }

    /// Handles SaslAuthenticate on an open connection, and ends the use of the streams that the user
    /// may not use now. A refusal ends the connection, so this gives one guess of a password for
    /// each successful login.
    pub(super) fn renew_login(&mut self, mechanism: &str, data: &[u8]) -> Result {
        let refuse = |code, what| Err(Error::Fatal(code, format!("a repeated login has {what}")));
        if self.handshake.mechanism != Some(mechanism) {
            return refuse(Code::SASL_CANNOT_CHANGE_MECHANISM, "another mechanism");
        }
        let credentials = credentials(mechanism, data);
        if matches!(credentials, Credentials::Malformed) {
            return refuse(Code::SASL_ERROR, "malformed credentials");
        }
        let written = self
            .publishers
            .values()
            .map(|publisher| (publisher.stream().name.clone(), Permission::Write));
        let read = self
            .subscriptions
            .values()
            .map(|subscription| (subscription.stream.name.clone(), Permission::Read));
        let used = Vec::from_iter(written.chain(read));
        match self.client.log_in_again(&credentials, &used) {
            Ok(refused) => {
                for stream in BTreeSet::from_iter(refused) {
                    self.end_stream(&stream);
                }
                Ok(())
            }
            Err(RenewalError::OtherUser) => {
                refuse(Code::SASL_CANNOT_CHANGE_USERNAME, "another user")
            }
            Err(RenewalError::Credentials(fault)) => {
                Err(Error::fatal(Code::AUTHENTICATION_FAILURE, fault))
            }
            Err(RenewalError::Vhost(fault)) => {
                Err(Error::fatal(Code::VIRTUAL_HOST_ACCESS_FAILURE, fault))
            }
        }
    }
}
