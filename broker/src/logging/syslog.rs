//! Sends the log to a syslog server.
//!
//! No crate fits. `syslog` 7 has no TLS and does not reconnect. `syslog_fmt` 0.5 has no transport, and
//! lacks RFC 3164, which is RabbitMQ's default.

use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use chrono::{Local, SecondsFormat, Utc};
use leveret_client::tls::{self, TlsOptions};
use leveret_config::{SyslogServer, SyslogTransport};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::runtime::Runtime;
use tokio::time::{Instant, timeout};
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

use super::thread::LogThread;

/// A longer message is cut. RFC 5425 asks servers to take this size.
const MESSAGE_BYTES_MAX: usize = 8192;
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long the server's address is used for UDP, which does not notice that a server has moved.
const ADDRESS_TTL: Duration = Duration::from_secs(5);

/// Puts syslog's header before each line, and queues it for the sending thread.
pub(super) struct Syslog {
    thread: LogThread,
    facility: u8,
    is_rfc_5424: bool,
    /// The part of the header after the time.
    origin: String,
    _in_use: Arc<()>,
}

/// Syslog's number of a level.
pub(super) fn severity(level: Level) -> u8 {
    match level {
        Level::ERROR => 3,
        Level::WARN => 4,
        Level::INFO => 6,
        _ => 7,
    }
}

/// A field of the header, which is printable ASCII without spaces.
fn header_field(text: &str, length_max: usize) -> String {
    let printable = text
        .chars()
        .map(|c| if c.is_ascii_graphic() { c } else { '_' });
    if text.is_empty() {
        "-".to_owned()
    } else {
        printable.take(length_max).collect()
    }
}

impl Syslog {
    pub fn start(server: &SyslogServer) -> Result<Syslog, String> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        let in_use = Arc::new(());
        let sender = Sender {
            in_use: Arc::downgrade(&in_use),
            runtime: runtime.map_err(|error| format!("cannot start the syslog client: {error}"))?,
            server: server.clone(),
            connection: None,
        };
        let is_rfc_5424 = server.is_rfc_5424 || server.transport == SyslogTransport::Tls;
        let host = header_field(&leveret_host::machine::host_name(), 255);
        let (name, pid) = (header_field(&server.identity, 48), std::process::id());
        Ok(Syslog {
            thread: LogThread::start(std::sync::Mutex::new(sender))?,
            facility: server.facility,
            _in_use: in_use,
            is_rfc_5424,
            origin: if is_rfc_5424 {
                format!("{host} {name} {pid} - -")
            } else {
                format!("{host} {name}[{pid}]:")
            },
        })
    }
}

/// The writer of one line.
pub(super) struct Line<'a>(&'a Syslog, Level);

impl<'a> MakeWriter<'a> for Syslog {
    type Writer = Line<'a>;

    fn make_writer(&'a self) -> Line<'a> {
        Line(self, Level::INFO)
    }

    fn make_writer_for(&'a self, line: &Metadata<'_>) -> Line<'a> {
        Line(self, *line.level())
    }
}

impl Write for Line<'_> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let Syslog {
            thread,
            facility,
            is_rfc_5424,
            origin,
            ..
        } = self.0;
        let time = if *is_rfc_5424 {
            format!(
                "1 {}",
                Utc::now().to_rfc3339_opts(SecondsFormat::Micros, true)
            )
        } else {
            Local::now().format("%b %e %T").to_string()
        };
        let (priority, text) = (
            8 * facility + severity(self.1),
            String::from_utf8_lossy(line),
        );
        let mut message = format!("<{priority}>{time} {origin} {}", text.trim());
        let end =
            (0..=message.len().min(MESSAGE_BYTES_MAX)).rfind(|end| message.is_char_boundary(*end));
        message.truncate(end.unwrap_or(0));
        message.push('\n');
        thread
            .clone()
            .write_all(message.as_bytes())
            .map(|()| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for S {}

enum Connection {
    /// A socket, the server's address, and the time at which its name is resolved again.
    Datagrams(UdpSocket, SocketAddr, Instant),
    Stream(Box<dyn ByteStream>),
}

impl Connection {
    async fn open(server: &SyslogServer) -> io::Result<Connection> {
        let address = (server.host.as_str(), server.port);
        if server.transport == SyslogTransport::Udp {
            // UDP cannot tell which address of a name is served, and IPv4 is the likelier one.
            let to = tokio::net::lookup_host(address)
                .await?
                .min_by_key(SocketAddr::is_ipv6);
            let to = to.ok_or(io::ErrorKind::AddrNotAvailable)?;
            let any: IpAddr = if to.is_ipv4() {
                Ipv4Addr::UNSPECIFIED.into()
            } else {
                Ipv6Addr::UNSPECIFIED.into()
            };
            let socket = UdpSocket::bind((any, 0)).await?;
            return Ok(Connection::Datagrams(
                socket,
                to,
                Instant::now() + ADDRESS_TTL,
            ));
        }
        let stream = TcpStream::connect(address).await?;
        if server.transport == SyslogTransport::Tcp {
            return Ok(Connection::Stream(Box::new(stream)));
        }
        let stream = tls::connect(stream, &server.host, &TlsOptions::from(&server.tls)).await;
        Ok(Connection::Stream(Box::new(
            stream.map_err(io::Error::other)?,
        )))
    }

    /// Resolves the name of a UDP server again, if that is due. A failure keeps the old address.
    async fn follow(&mut self, server: &SyslogServer) {
        if let Connection::Datagrams(_, _, expires) = self
            && *expires <= Instant::now()
        {
            match timeout(SEND_TIMEOUT, Connection::open(server)).await {
                Ok(Ok(opened)) => *self = opened,
                _ => *expires = Instant::now() + ADDRESS_TTL,
            }
        }
    }

    /// Whether the server has closed the stream. A write would still succeed, and lose its message.
    async fn is_closed(&mut self) -> bool {
        match self {
            Connection::Datagrams(..) => false,
            Connection::Stream(stream) => matches!(
                timeout(Duration::from_millis(1), stream.read_u8()).await,
                Ok(Err(_))
            ),
        }
    }

    async fn send(&mut self, message: &[u8]) -> io::Result<()> {
        match self {
            Connection::Datagrams(socket, to, _) => socket.send_to(message, *to).await.map(drop),
            Connection::Stream(stream) => {
                stream
                    .write_all(&[format!("{} ", message.len()).as_bytes(), message].concat())
                    .await?;
                stream.flush().await
            }
        }
    }
}

/// Sends lines on the output's thread. While it retries, further lines wait in that thread's backlog.
struct Sender {
    /// Once a reload has replaced the output, its server is not waited for.
    in_use: Weak<()>,
    runtime: Runtime,
    server: SyslogServer,
    connection: Option<Connection>,
}

impl Sender {
    fn send(&mut self, message: &[u8]) -> io::Result<()> {
        let (open, server) = (self.connection.take(), &self.server);
        let sent = async {
            let mut connection = match open {
                Some(open) => open,
                None => Connection::open(server).await?,
            };
            connection.send(message).await.map(|()| connection)
        };
        self.connection = Some(
            self.runtime
                .block_on(async { timeout(SEND_TIMEOUT, sent).await })??,
        );
        Ok(())
    }
}

impl Write for Sender {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        self.connection
            .take_if(|open| self.runtime.block_on(open.is_closed()));
        if let Some(open) = &mut self.connection {
            self.runtime.block_on(open.follow(&self.server));
        }
        let mut has_warned = false;
        for message in lines
            .split(|byte| *byte == b'\n')
            .filter(|line| !line.is_empty())
        {
            while let Err(error) = self.send(message) {
                if self.in_use.strong_count() == 0 {
                    return Err(error);
                }
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(
                        host = self.server.host,
                        port = self.server.port,
                        %error,
                        "cannot send the log to syslog; retrying, and keeping up to 4 MiB of \
                         lines. Check the server and the `log.syslog` keys"
                    );
                }
                std::thread::sleep(RETRY_INTERVAL);
            }
        }
        Ok(lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
