//! One refusal, and its line in the log.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// Limit on the characters of a name that a client can choose.
const NAME_CHARS_MAX: usize = 255;
/// Limit on the characters of a reason. It can have several names.
const REASON_CHARS_MAX: usize = 1000;
/// Limit on the characters of a [kind](kind_of_reason).
const KIND_CHARS_MAX: usize = 80;
/// The log's category `channel` has the lines of this target.
pub const CHANNEL_LOG_TARGET: &str = "leveret_net::refusal_log::channel";

/// The part of a client's work that the broker ends.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum Ending {
    /// A socket beyond the limit on connections.
    Socket,
    /// A connection that has not opened a virtual host.
    #[default]
    Handshake,
    /// A connection whose credentials are refused.
    Login,
    /// An open connection.
    Connection,
    /// A channel of AMQP 0-9-1, or a session of AMQP 1.0.
    Channel,
    /// A link of AMQP 1.0, or the publishers and subscriptions of a stream.
    Link,
    /// A consumer or a subscription.
    Consumer,
    /// A request whose client gets no reason, or no answer at all.
    Request,
}

impl Ending {
    /// What the broker does, and the words that a warning adds to that.
    fn texts(self) -> (&'static str, &'static str) {
        match self {
            Ending::Socket => (
                "connection refused",
                " because connection_max or the open-file limit is reached. Raise the limit, or \
                 find the client that leaks connections",
            ),
            Ending::Handshake => (
                "refused a connection in its handshake",
                "; the client cannot connect. Compare its settings with the reason",
            ),
            Ending::Login => (
                "login refused",
                ": the client cannot connect. Check its user and its credentials",
            ),
            Ending::Connection => (
                "closing a client connection",
                " because of an error; its unacknowledged messages are requeued, and its \
                 unconfirmed publishes may be lost",
            ),
            Ending::Channel => (
                "closing a channel",
                " because of an error; its unacknowledged messages are requeued, and a refused \
                 publish and those after it are lost",
            ),
            Ending::Link => (
                "closing a link",
                " because of an error; it carries no messages until the client opens it again",
            ),
            Ending::Consumer => (
                "cancelling a consumer",
                "; it gets no messages until the client subscribes again",
            ),
            Ending::Request => (
                "refused a request of a client",
                ", which stays connected; a refused message is lost",
            ),
        }
    }
}

/// Something that the broker has ended for a client, and the reason.
#[derive(Debug, Clone, Default)]
pub struct Refused {
    /// The part that ends.
    pub ending: Ending,
    /// Healthy clients cause this on purpose, so its line is no warning.
    pub is_routine: bool,
    /// Why it ends.
    pub reason: String,
    /// The client's host.
    pub host: Option<IpAddr>,
    /// The connection's name.
    pub connection: String,
    /// For how long the connection has been open.
    pub age: Duration,
    /// The connection's protocol.
    pub protocol: Option<&'static str>,
    /// The user, once the login has succeeded.
    pub user: Option<String>,
    /// The virtual host, once it is open.
    pub vhost: Option<String>,
    /// The name that the client gave to itself.
    pub client: Option<String>,
    /// The number of the channel or session.
    pub channel: Option<u16>,
    /// The queue of the consumer or link.
    pub queue: Option<String>,
    /// The consumer's tag.
    pub consumer_tag: Option<String>,
}

/// A reason without its names and numbers, which is the same for all errors of one kind.
pub fn kind_of_reason(reason: &str) -> String {
    const QUOTES: [char; 2] = ['\'', '"'];
    // A name can contain quotes itself.
    let (before, rest) = reason.split_once(QUOTES).unwrap_or((reason, ""));
    let after = rest.rsplit_once(QUOTES).map_or("", |(_, after)| after);
    let signs = before.chars().chain(after.chars());
    let signs = signs.filter(|sign| !sign.is_ascii_digit());
    signs.take(KIND_CHARS_MAX).collect()
}

fn shorten(text: &mut String, chars_max: usize) {
    if let Some((end, _)) = text.char_indices().nth(chars_max) {
        *text = format!("{}…", &text[..end]);
    }
}

impl Refused {
    /// A refusal of a client of which only the address is known.
    pub fn of_peer(ending: Ending, peer: SocketAddr, reason: impl Into<String>) -> Refused {
        Refused {
            ending,
            reason: reason.into(),
            host: Some(peer.ip().to_canonical()),
            connection: peer.to_string(),
            ..Refused::default()
        }
    }

    pub(super) fn shorten(&mut self) {
        shorten(&mut self.reason, REASON_CHARS_MAX);
        let names = [&mut self.client, &mut self.queue, &mut self.consumer_tag];
        for name in names.into_iter().flatten() {
            shorten(name, NAME_CHARS_MAX);
        }
    }

    /// Writes the line. `repeats` is the number of omitted lines that it stands for. A client's
    /// texts are fields, which each format of the log quotes.
    pub(super) fn write(&self, repeats: Option<u64>) {
        let (action, warning) = self.ending.texts();
        let sum = repeats.map_or("", |_| " (this line sums up repeats, and shows the latest)");
        macro_rules! write_to {
            ($target:expr, $level:ident, $detail:expr) => {
                tracing::event!(
                    target: $target,
                    tracing::Level::$level,
                    repeats,
                    reason = self.reason.as_str(),
                    connection = self.connection.as_str(),
                    protocol = self.protocol,
                    user = self.user.as_deref(),
                    vhost = self.vhost.as_deref(),
                    client = self.client.as_deref(),
                    channel = self.channel,
                    queue = self.queue.as_deref(),
                    consumer_tag = self.consumer_tag.as_deref(),
                    "{action}{}{sum}",
                    $detail
                )
            };
        }
        let is_of_channel = matches!(
            self.ending,
            Ending::Channel | Ending::Link | Ending::Consumer
        );
        match (is_of_channel, self.is_routine) {
            (true, true) => write_to!(CHANNEL_LOG_TARGET, INFO, ""),
            (true, false) => write_to!(CHANNEL_LOG_TARGET, WARN, warning),
            (false, true) => write_to!(module_path!(), INFO, ""),
            (false, false) => write_to!(module_path!(), WARN, warning),
        }
    }
}
