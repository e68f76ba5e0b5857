//! The connection handshake: protocol header, login, tuning, virtual host and channel.

use std::net::SocketAddr;
use std::time::Duration;

use leveret_amqp_codec::field_table::encode_table_body;
use leveret_amqp_codec::frame::{FRAME_MIN_SIZE, PROTOCOL_HEADER};
use leveret_amqp_codec::method::{
    ChannelOpen, ConnectionOpen, ConnectionStartOk, ConnectionTune, ConnectionTuneOk,
};
use leveret_amqp_codec::{FieldTable, FieldValue, Method, ReplyCode};
use leveret_host::net::TcpStream;
use tokio::time::timeout;

use super::uri::{Mechanism, NO_LOOPBACK, Uri};
use super::{Client, Closed, FRAME_MAX, Wire, short};
use crate::tls;

/// The client property in which an in-process client names its virtual host before the login.
const VHOST_PROPERTY: &str = "leveret.vhost";

/// The credentials and the limits for a handshake.
#[derive(Debug, Clone)]
pub struct Login<'a> {
    /// The user.
    pub user: &'a str,
    /// The password.
    pub password: &'a str,
    /// SASL mechanisms in order of preference.
    pub mechanisms: &'a [Mechanism],
    /// The virtual host.
    pub vhost: &'a str,
    /// The `connection_name` client property.
    pub name: &'a str,
    /// The requested heartbeat timeout in seconds; 0 accepts the peer's.
    pub heartbeat_s: u16,
    /// The requested frame size in bytes; 0 accepts the peer's.
    pub frame_max: u32,
    /// The requested channel limit; 0 accepts the peer's.
    pub channel_max: u16,
}

fn lost(uri: &Uri, why: impl std::fmt::Display) -> Closed {
    Closed::Lost(format!("{}: {why}", uri.shown))
}

/// Opens the socket of `uri`, with TLS if it asks for that.
pub(crate) async fn dial(uri: &Uri) -> Result<Box<dyn Wire>, Closed> {
    if let Some(name) = &uri.unmet_tls_parameter {
        let why = format!(
            "`{name}` asks for TLS, but amqp:// would send the password in clear. Use amqps://, or \
             remove the parameter"
        );
        return Err(lost(uri, why));
    }
    let host = uri.host.as_deref().unwrap_or("127.0.0.1");
    let stream = TcpStream::connect_to_host(host, uri.port).await;
    let stream = stream.map_err(|why| lost(uri, why))?;
    // The socket decides, because any name can resolve to a loopback address.
    let ends = [stream.local_addr(), stream.peer_addr()];
    let is_remote = |end: &SocketAddr| !end.ip().to_canonical().is_loopback();
    if !uri.allows_loopback && !ends.iter().all(|end| end.as_ref().is_ok_and(is_remote)) {
        let why = format!(
            "the host is a loopback address, which `{NO_LOOPBACK}` forbids; only an administrator's \
             link may log in as a local client. Use amqp:// without a host, or a user that may \
             connect from other hosts"
        );
        return Err(lost(uri, why));
    }
    // Failing to disable Nagle's algorithm only costs latency.
    let _ = stream.configure(|socket| socket.set_tcp_nodelay(true));
    let Some(options) = &uri.tls else {
        return Ok(Box::new(stream));
    };
    let stream = stream.into_os().map_err(|why| lost(uri, why))?;
    let stream = tls::connect(stream, host, options).await;
    Ok(Box::new(stream.map_err(|why| lost(uri, why))?))
}

/// Waits for a handshake until the timeout of `uri`.
pub(crate) async fn within_timeout<T>(
    uri: &Uri,
    opened: impl Future<Output = Result<T, Closed>>,
) -> Result<T, Closed> {
    let result = timeout(uri.timeout, opened).await;
    result.unwrap_or_else(|_| Err(lost(uri, "timed out connecting")))
}

impl Client {
    /// Connects to the host in `uri` and opens a channel. `vhost` applies if the URI names no
    /// virtual host.
    ///
    /// # Errors
    /// The host is unreachable or refuses the connection. The error does not quote the password.
    pub async fn connect(uri: &Uri, vhost: &str, name: &str) -> Result<Client, Closed> {
        let vhost = uri.vhost.as_deref().unwrap_or(vhost);
        let (user, password) = uri.login();
        let opened = async {
            let stream = dial(uri).await?;
            let login = Login {
                user,
                password,
                mechanisms: uri.mechanisms(),
                vhost,
                name,
                heartbeat_s: uri.heartbeat_s,
                frame_max: uri.frame_max,
                channel_max: uri.channel_max,
            };
            Client::open(stream, &login).await
        };
        within_timeout(uri, opened).await
    }

    /// Logs in over an open stream and opens a channel.
    ///
    /// # Errors
    /// The peer refuses the connection or does not speak AMQP.
    pub async fn open(stream: Box<dyn Wire>, login: &Login<'_>) -> Result<Client, Closed> {
        Client::open_with(stream, login, false).await
    }

    /// Like [`Client::open`], for the broker in this process. Its authentication backends get the
    /// virtual host with the login.
    pub async fn open_local(stream: Box<dyn Wire>, login: &Login<'_>) -> Result<Client, Closed> {
        Client::open_with(stream, login, true).await
    }

    async fn open_with(
        stream: Box<dyn Wire>,
        login: &Login<'_>,
        is_in_process: bool,
    ) -> Result<Client, Closed> {
        let mut client = Client::over(stream);
        client.asks_for_originals = login.name.starts_with("Federation link ");
        let mut properties = properties(login.name, client.asks_for_originals);
        if is_in_process {
            properties.insert(VHOST_PROPERTY, login.vhost);
        }
        client.start(login, properties).await?;
        let tune = client.tune().await?;
        let lower = |ours: u32, theirs: u32| match (ours, theirs) {
            (0, limit) | (limit, 0) => limit,
            (ours, theirs) => ours.min(theirs),
        };
        let asked = lower(login.frame_max, FRAME_MAX);
        let tune_ok = ConnectionTuneOk {
            // The lower of two 16-bit numbers fits in 16 bits.
            channel_max: lower(login.channel_max.into(), tune.channel_max.into()) as u16,
            frame_max: lower(asked, tune.frame_max).max(FRAME_MIN_SIZE),
            heartbeat: lower(login.heartbeat_s.into(), tune.heartbeat.into()) as u16,
        };
        // Brokers send a header frame whole, even if it exceeds the negotiated size.
        client.inbound_frame_max = 16 << 20;
        client.open_channel(tune_ok, login.vhost).await
    }

    /// Logs in to the broker in this process and opens a channel.
    ///
    /// The peer is trusted, so the client accepts its limits and frames of any size. It sends no
    /// heartbeats, and listings show no client properties.
    ///
    /// # Errors
    /// The broker refused the login or the virtual host.
    pub async fn open_in_process(
        stream: Box<dyn Wire>,
        user: &str,
        password: &str,
        vhost: &str,
    ) -> Result<Client, Closed> {
        let login = Login {
            user,
            password,
            mechanisms: &[Mechanism::Plain],
            vhost,
            name: "",
            heartbeat_s: 0,
            frame_max: 0,
            channel_max: 0,
        };
        let mut client = Client::over(stream);
        client.inbound_frame_max = 0;
        let mut properties = FieldTable::new();
        properties.insert(VHOST_PROPERTY, vhost);
        client.start(&login, properties).await?;
        let tune = client.tune().await.map_err(|closed| match closed {
            // Without `authentication_failure_close`, the broker refuses a login by disconnecting.
            Closed::Lost(_) => Closed::Refused(
                ReplyCode::AccessRefused.code(),
                "ACCESS_REFUSED - the login was refused".to_owned(),
            ),
            refused => refused,
        })?;
        let tune_ok = ConnectionTuneOk {
            channel_max: tune.channel_max,
            frame_max: tune.frame_max,
            heartbeat: 0,
        };
        client.open_channel(tune_ok, vhost).await
    }

    /// Sends the protocol header, waits for `connection.start` and queues the reply.
    async fn start(
        &mut self,
        login: &Login<'_>,
        client_properties: FieldTable,
    ) -> Result<(), Closed> {
        self.output.extend_from_slice(&PROTOCOL_HEADER);
        let start = match self.answer().await {
            Ok(Method::ConnectionStart(start)) => start,
            Ok(other) => return Err(unexpected(&other)),
            // Bytes that are no frame stay in the input buffer.
            Err(_) if self.input.starts_with(b"HTTP/") => {
                let reason = "the port serves HTTP, not AMQP; the default AMQP port is 5672";
                return Err(Closed::Lost(reason.to_owned()));
            }
            Err(closed) => return Err(closed),
        };
        let cluster_name = start.server_properties.get("cluster_name");
        self.cluster_name = cluster_name
            .and_then(FieldValue::as_text)
            .map(str::to_owned);
        let platform = start
            .server_properties
            .get("platform")
            .and_then(FieldValue::as_text);
        let version = platform.and_then(|it| it.strip_prefix("Leveret "));
        let release = version.and_then(|version| {
            let mut numbers = version.split('.').map(str::parse::<u32>);
            Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
        });
        self.serves_movers = release >= Some((0, 3));
        self.spares_auto_delete_queues = release >= Some((0, 7));
        self.takes_messages_back = start.server_properties.get("takes_messages_back").is_some();
        let offered = String::from_utf8_lossy(&start.mechanisms).into_owned();
        let mut wanted = login.mechanisms.iter().copied();
        let mechanism = wanted
            .find(|m| offered.split(' ').any(|name| name == m.name()))
            .ok_or_else(|| {
                Closed::Lost(format!(
                    "the peer offers only the SASL mechanisms {offered}"
                ))
            })?;
        let start_ok = ConnectionStartOk {
            client_properties,
            mechanism: short(mechanism.name())?,
            response: response(mechanism, login),
            locale: short("en_US")?,
        };
        self.put_on(0, start_ok);
        Ok(())
    }

    /// Waits for `connection.tune`, which means that the login succeeded.
    async fn tune(&mut self) -> Result<ConnectionTune, Closed> {
        match self.answer().await? {
            Method::ConnectionTune(tune) => Ok(tune),
            other => Err(unexpected(&other)),
        }
    }

    /// Sends the negotiated limits, then opens the virtual host and the channel.
    async fn open_channel(
        mut self,
        tune_ok: ConnectionTuneOk,
        vhost: &str,
    ) -> Result<Client, Closed> {
        let heartbeat_interval = Duration::from_millis(u64::from(tune_ok.heartbeat) * 500);
        self.frame_max = tune_ok.frame_max;
        self.put_on(0, tune_ok);
        let open = ConnectionOpen {
            virtual_host: short(vhost)?,
            ..Default::default()
        };
        self.put_on(0, open);
        match self.answer().await? {
            Method::ConnectionOpenOk(ok) => self.known_hosts = ok.known_hosts,
            other => return Err(unexpected(&other)),
        }
        (self.heartbeat_interval, self.silence_max) = (heartbeat_interval, heartbeat_interval * 4);
        match self.call(ChannelOpen::default()).await? {
            Method::ChannelOpenOk(_) => Ok(self),
            other => Err(unexpected(&other)),
        }
    }
}

fn unexpected(method: &Method) -> Closed {
    Closed::Lost(format!("unexpected {} in the handshake", method.name()))
}

fn properties(name: &str, asks_for_originals: bool) -> FieldTable {
    let mut capabilities = FieldTable::new();
    for capability in [
        "publisher_confirms",
        "basic.nack",
        "consumer_cancel_notify",
        "connection.blocked",
        "authentication_failure_close",
    ] {
        capabilities.insert(capability, true);
    }
    if asks_for_originals {
        capabilities.insert("leveret.originals", true);
    }
    if asks_for_originals || name.starts_with("Shovel ") {
        capabilities.insert("leveret.bcc", true);
    }
    let mut properties = FieldTable::new();
    properties.insert("product", "Leveret");
    properties.insert("version", env!("CARGO_PKG_VERSION"));
    properties.insert("connection_name", name);
    properties.insert("capabilities", capabilities);
    properties
}

fn response(mechanism: Mechanism, login: &Login<'_>) -> Vec<u8> {
    match mechanism {
        Mechanism::Plain => format!("\0{}\0{}", login.user, login.password).into_bytes(),
        Mechanism::AmqPlain => {
            let mut table = FieldTable::new();
            table.insert("LOGIN", FieldValue::LongStr(login.user.into()));
            table.insert("PASSWORD", FieldValue::LongStr(login.password.into()));
            let mut bytes = Vec::new();
            // AMQPLAIN is a table without its length.
            encode_table_body(&table, &mut bytes);
            bytes
        }
        Mechanism::External => Vec::new(),
    }
}
