//! Logs in with SASL, and opens the connection and its session.
//!
//! The URI has the parameters of RabbitMQ's AMQP 1.0 client: `sasl`, `hostname`, `container_id`,
//! `idle_time_out` and `max_frame_size`.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use leveret_amqp_codec::ReplyCode;
use leveret_amqp10_codec::Value::{self, Binary, Encoded, Null, Symbol, Uint, Ushort};
use leveret_amqp10_codec::descriptor::{BEGIN, OPEN, SASL_INIT, SASL_MECHANISMS, SASL_OUTCOME};
use leveret_amqp10_codec::{AMQP_HEADER, SASL_HEADER, encode, put_frame};

use super::{Connection, Link, State, WINDOW};
use crate::amqp::uri::{Mechanism, Uri};
use crate::amqp::{Client, Closed, FRAME_MAX};
use crate::uri::decode_leniently;

/// The smallest maximum frame size that the standard allows.
const FRAME_BYTES_MIN: u32 = 512;
/// The limit on a frame in either direction.
const FRAME_BYTES_MAX: u32 = 16 << 20;
/// The default of `idle_time_out`. Azure Service Bus refuses a shorter one.
const IDLE_MS: u32 = 60_000;
/// The shortest interval between heartbeats, whatever the peer asks for.
const HEARTBEAT_MS_MIN: u32 = 100;

pub(super) struct Handshake {
    /// The protocol header that the peer sends next.
    header: Option<[u8; 8]>,
    /// The frame that logs in.
    init: Vec<u8>,
    /// The frames that follow the login.
    open: Vec<u8>,
    pub link_name: String,
    /// The size of the largest frame that the peer may send.
    pub frame_max: usize,
    /// The same for this side.
    pub remote_frame_max: usize,
    idle_ms: u32,
    remote_idle_ms: u32,
    /// The owner has asked to close the connection.
    pub is_closing: bool,
}

fn parameter(uri: &Uri, name: &str) -> Option<String> {
    let mut pairs = uri.shown.split_once('?')?.1.rsplit('&');
    let value = pairs.find_map(|it| it.strip_prefix(name)?.strip_prefix('='))?;
    decode_leniently(value).ok()
}

fn number(uri: &Uri, name: &str, default: u32) -> Result<u32, Closed> {
    let parsed = parameter(uri, name).map_or(Ok(default), |it| it.parse());
    parsed.map_err(|_| Closed::Lost(format!("`{name}` in the URI is not a number")))
}

/// The mechanism and its initial response. A URI without a user logs in anonymously.
pub(in crate::amqp) fn login(uri: &Uri) -> (&'static str, Vec<u8>) {
    let (user, password) = uri.login();
    match parameter(uri, "sasl").as_deref() {
        Some("anon") => ("ANONYMOUS", Vec::new()),
        Some("external") => ("EXTERNAL", Vec::new()),
        _ if uri.mechanisms.first() == Some(&Mechanism::External) => ("EXTERNAL", Vec::new()),
        _ if uri.user.is_none() => ("ANONYMOUS", Vec::new()),
        _ => ("PLAIN", format!("\0{user}\0{password}").into_bytes()),
    }
}

impl Handshake {
    fn new(uri: &Uri, name: &str) -> Result<Handshake, Closed> {
        // Some brokers let a connection or a link replace another of the same name.
        let unique = format!("{name:.100} {:016x}", leveret_host::random::fast());
        let container = parameter(uri, "container_id").unwrap_or_else(|| unique.clone());
        let vhost = uri.vhost.as_deref().filter(|it| !it.is_empty());
        let hostname = parameter(uri, "hostname")
            .or_else(|| vhost.map(|vhost| format!("vhost:{vhost}")))
            .or_else(|| uri.host.clone())
            .unwrap_or_default();
        let frame_max = number(uri, "max_frame_size", FRAME_MAX)?;
        let frame_max = frame_max.clamp(FRAME_BYTES_MIN, FRAME_BYTES_MAX);
        let idle_ms = number(uri, "idle_time_out", IDLE_MS)?;
        let (mechanism, response) = login(uri);
        let init = [
            Symbol(mechanism.as_bytes()),
            Binary(&response),
            hostname.as_str().into(),
        ];
        let properties = [
            ("product", "Leveret"),
            ("version", env!("CARGO_PKG_VERSION")),
            ("connection_name", name),
        ];
        let properties =
            encode::map(properties.map(|(key, value)| (Symbol(key.as_bytes()), value.into())));
        let mut fields = [Null; 10];
        fields[..5].copy_from_slice(&[
            container.as_str().into(),
            hostname.as_str().into(),
            Uint(frame_max),
            Ushort(0),
            if idle_ms > 0 { Uint(idle_ms) } else { Null },
        ]);
        fields[9] = Encoded(&properties);
        let mut open = AMQP_HEADER.to_vec();
        put_frame(&mut open, 0, OPEN, &fields);
        let begin = [Null, Uint(0), Uint(WINDOW), Uint(WINDOW)];
        put_frame(&mut open, 0, BEGIN, &begin);
        Ok(Handshake {
            header: Some(SASL_HEADER),
            init: encode::to_vec(|out| put_frame(out, 0, SASL_INIT, &init)),
            open,
            link_name: unique,
            // Brokers do not split their performatives.
            frame_max: frame_max.max(FRAME_MAX) as usize,
            remote_frame_max: FRAME_BYTES_MIN as usize,
            idle_ms,
            remote_idle_ms: 0,
            is_closing: false,
        })
    }

    /// Consumes the protocol header that is due. Returns whether a frame comes next.
    pub fn take_header(&mut self, input: &mut BytesMut) -> Result<bool, Closed> {
        let Some(expected) = self.header else {
            return Ok(true);
        };
        match input.first_chunk() {
            None => return Ok(false),
            Some(header) if *header == expected => input.advance(expected.len()),
            Some(_) => {
                let why = "the peer does not speak AMQP 1.0 with SASL";
                return Err(Closed::Lost(why.to_owned()));
            }
        }
        self.header = None;
        Ok(true)
    }

    /// Handles a frame of the login, or the peer's open.
    pub fn handle(&mut self, code: u64, list: Value<'_>, out: &mut Vec<u8>) -> Result<(), Closed> {
        let [first, _, frame_max, _, idle_ms] = list.fields()?;
        match code {
            SASL_MECHANISMS => out.append(&mut self.init),
            SASL_OUTCOME if first.integer() == Some(0) => {
                self.header = Some(AMQP_HEADER);
                out.append(&mut self.open);
            }
            SASL_OUTCOME => {
                let why = "ACCESS_REFUSED - the login was refused".to_owned();
                return Err(Closed::Refused(ReplyCode::AccessRefused.code(), why));
            }
            OPEN => {
                let frame_max = frame_max.number_or(FRAME_MAX)?;
                self.remote_frame_max = frame_max.clamp(FRAME_BYTES_MIN, FRAME_MAX) as usize;
                self.remote_idle_ms = idle_ms.number_or(0)?;
            }
            _ => return Err(Closed::Lost(format!("unexpected performative {code:#x}"))),
        }
        Ok(())
    }

    pub fn heartbeats(&self) -> (Duration, Duration) {
        let timeouts = [self.idle_ms, self.remote_idle_ms].into_iter();
        let shortest = timeouts.filter(|ms| *ms > 0).min();
        let interval_ms = shortest.map_or(0, |ms| (ms / 2).max(HEARTBEAT_MS_MIN));
        let silence = match self.idle_ms {
            0 => Duration::MAX,
            ms => Duration::from_millis(2 * u64::from(ms)),
        };
        (Duration::from_millis(interval_ms.into()), silence)
    }
}

impl Client {
    /// Connects to the host in `uri` with AMQP 1.0. A sender's link is attached at once, and a
    /// receiver's by `basic.consume`.
    ///
    /// # Errors
    /// The host is unreachable, or refuses the connection or the link.
    pub async fn connect_amqp10(uri: &Uri, name: &str, link: Link<'_>) -> Result<Client, Closed> {
        let connection = Connection {
            handshake: Handshake::new(uri, name)?,
            address: link.address.to_owned(),
            shovel: None,
            receives: link.receives,
            is_presettled: link.is_presettled,
            state: State::Detached,
            reattaches: false,
            events: VecDeque::new(),
            next_incoming_id: 0,
            sender: Default::default(),
            receiver: Default::default(),
        };
        let opened = async {
            let mut client = Client::over(crate::amqp::handshake::dial(uri).await?);
            client.output.extend_from_slice(&SASL_HEADER);
            client.amqp10 = Some(Box::new(connection));
            client.answer().await?;
            if let Some(connection) = &client.amqp10 {
                (client.heartbeat_interval, client.silence_max) = connection.heartbeats();
            }
            Ok(client)
        };
        crate::amqp::handshake::within_timeout(uri, opened).await
    }
}
