//! An AMQP 0-9-1 client: one connection with one channel, over any byte stream.
//!
//! The client spawns no task. Its owner calls [`Client::step`], which reads and writes
//! concurrently, so neither side can deadlock waiting for the other to read. A step without `read`
//! only writes; a shovel uses that for backpressure on its source while the destination is full.
//!
//! Input is bounded: frames by 16 MiB, messages by [`MESSAGE_BYTES_MAX`].

mod amqp10;
mod content;
pub(crate) mod handshake;
#[cfg(test)]
mod tests;
pub mod uri;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use leveret_amqp_codec::encode::{put_heartbeat, put_method};
use leveret_amqp_codec::method::{
    BasicPublish, BasicReturn, ChannelClose, ChannelCloseOk, ChannelOpen, ConnectionClose,
    ConnectionCloseOk,
};
use leveret_amqp_codec::{FrameKind, Method, PropertiesRef, ReplyCode, ShortStr, parse_frame};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, timeout, timeout_at};

pub use amqp10::Link;
pub use content::{Content, Delivery};
pub use handshake::Login;

use content::PartialMessage;

/// Largest accepted message body in bytes, equal to RabbitMQ's upper limit.
pub const MESSAGE_BYTES_MAX: u64 = 512 << 20;
/// Output backlog in bytes above which a transfer stops reading from its source.
pub const BACKLOG_BYTES: usize = 512 << 10;
/// The consumer argument, the header and the annotation with a message's offset in a stream.
pub const STREAM_OFFSET: &str = "x-stream-offset";
/// Largest frame size negotiated with a remote broker.
const FRAME_MAX: u32 = 128 << 10;
/// The number of the client's only channel.
const CHANNEL: u16 = 1;
/// Bytes read at a time.
const READ_BYTES: usize = 64 << 10;
/// Timeout for the reply to a synchronous method.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for `connection.close-ok`.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Limit on the methods buffered while the client waits for a reply.
const PENDING_MAX: usize = 100_000;

/// A bidirectional byte stream.
pub trait Wire: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Wire for T {}

/// Why the channel or the connection is closed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Closed {
    /// The peer closed the channel or the connection with this reply code and text.
    Refused(u16, String),
    /// The connection was lost or could not be established.
    Lost(String),
}

impl std::fmt::Display for Closed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Closed::Refused(code, text) => write!(f, "{code}: {text}"),
            Closed::Lost(why) => f.write_str(why),
        }
    }
}

impl Closed {
    /// Whether the peer closed with this reply code.
    pub fn is(&self, code: ReplyCode) -> bool {
        matches!(self, Closed::Refused(number, _) if *number == code.code())
    }

    /// Parses the cause. Another broker sends only a reply code and a text.
    pub fn cause(&self) -> Option<CloseCause> {
        let Closed::Refused(_, text) = self else {
            return None;
        };
        if text.starts_with("NOT_FOUND - no queue ") {
            Some(CloseCause::NoQueue)
        } else if self.is(ReplyCode::PreconditionFailed) && text.contains(STREAM_OFFSET) {
            Some(CloseCause::OffsetRefused)
        } else {
            None
        }
    }
}

/// A cause that a caller decides by, and that the reply code does not show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CloseCause {
    /// The queue does not exist. RabbitMQ uses the same code when a queue's node is down or
    /// unresponsive, but then its messages still exist.
    NoQueue,
    /// The queue refuses a consumer's [`STREAM_OFFSET`], which only a stream takes.
    OffsetRefused,
}

/// An event from the peer, as [`Client::step`] returns it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A message from `basic.deliver` or `basic.get-ok`.
    Delivery(Delivery),
    /// The reply code and text of a `basic.return`.
    Returned(u16, String),
    /// Any other method.
    Method(Method),
}

impl From<Incoming> for Event {
    fn from(
        Incoming {
            method, content, ..
        }: Incoming,
    ) -> Event {
        let content = content.unwrap_or_default();
        match method {
            Method::BasicDeliver(deliver) => Event::Delivery(Delivery {
                tag: deliver.delivery_tag,
                redelivered: deliver.redelivered,
                exchange: deliver.exchange,
                routing_key: deliver.routing_key,
                content,
            }),
            Method::BasicGetOk(got) => Event::Delivery(Delivery {
                tag: got.delivery_tag,
                redelivered: got.redelivered,
                exchange: got.exchange,
                routing_key: got.routing_key,
                content,
            }),
            Method::BasicReturn(returned) => Event::Returned(
                returned.reply_code,
                returned.reply_text.to_string_lossy().into_owned(),
            ),
            method => Event::Method(method),
        }
    }
}

/// A method from the peer with all its fields, as [`Client::receive`] returns it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Incoming {
    /// The channel number; 0 is the connection.
    pub channel: u16,
    /// The method.
    pub method: Method,
    /// The message, for a method that has one.
    pub content: Option<Content>,
}

/// An AMQP connection with one channel.
pub struct Client {
    stream: Box<dyn Wire>,
    input: BytesMut,
    output: Vec<u8>,
    written: usize,
    partial: Option<PartialMessage>,
    pending: VecDeque<Incoming>,
    /// The negotiated frame size; 0 means no limit.
    frame_max: u32,
    /// Largest frame accepted from the peer; 0 means no limit.
    inbound_frame_max: u32,
    /// Half of the negotiated heartbeat timeout; zero disables heartbeats.
    heartbeat_interval: Duration,
    /// The time without input after which the peer is lost.
    silence_max: Duration,
    sent_at: Instant,
    received_at: Instant,
    blocked: bool,
    /// The stream may still buffer some written bytes.
    unflushed: bool,
    /// A write failed. Input that the peer sent before is still read.
    write_failed: bool,
    serves_movers: bool,
    spares_auto_delete_queues: bool,
    takes_messages_back: bool,
    returned: Option<(BasicReturn, Content)>,
    consumer_tag: ShortStr,
    cluster_name: Option<String>,
    known_hosts: ShortStr,
    /// The peer is the broker of this process, which sends and takes originals.
    carries_originals: bool,
    /// Any Leveret may send originals. The caller must check them before it stores them.
    asks_for_originals: bool,
    /// Set if the connection speaks AMQP 1.0.
    amqp10: Option<Box<amqp10::Connection>>,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Client({} bytes wait)", self.backlog())
    }
}

/// Converts a user-supplied name to a short string.
///
/// # Errors
/// The name is longer than 255 bytes.
pub fn short(text: &str) -> Result<ShortStr, Closed> {
    ShortStr::try_from(text)
        .map_err(|_| Closed::Lost(format!("a name is longer than 255 bytes: {text:.40}…")))
}

impl Client {
    /// Wraps a stream without running the handshake, for a peer in this process that needs none.
    pub fn over(stream: Box<dyn Wire>) -> Client {
        let now = Instant::now();
        Client {
            stream,
            input: BytesMut::new(),
            output: Vec::new(),
            written: 0,
            partial: None,
            pending: VecDeque::new(),
            frame_max: FRAME_MAX,
            inbound_frame_max: FRAME_MAX,
            heartbeat_interval: Duration::ZERO,
            silence_max: Duration::MAX,
            sent_at: now,
            received_at: now,
            blocked: false,
            unflushed: false,
            write_failed: false,
            serves_movers: false,
            spares_auto_delete_queues: false,
            takes_messages_back: false,
            returned: None,
            consumer_tag: ShortStr::default(),
            cluster_name: None,
            known_hosts: ShortStr::default(),
            carries_originals: false,
            asks_for_originals: false,
            amqp10: None,
        }
    }

    /// The `cluster_name` in the peer's server properties.
    pub fn cluster_name(&self) -> Option<&str> {
        self.cluster_name.as_deref()
    }

    /// The reserved field of `connection.open-ok`, in which Leveret names its ports to the CLI.
    pub fn known_hosts(&self) -> &ShortStr {
        &self.known_hosts
    }

    /// Whether the peer is Leveret 0.3.0 or later, which keeps the route of a migrated message and
    /// lets a mover's frames exceed the negotiated size by 64 KiB.
    pub fn serves_movers(&self) -> bool {
        self.serves_movers
    }

    /// Whether the connection speaks AMQP 1.0.
    pub fn speaks_amqp10(&self) -> bool {
        self.amqp10.is_some()
    }

    /// Whether the peer is Leveret 0.7.0 or later, where a mover's consumer never ends an
    /// auto-delete queue.
    pub fn spares_auto_delete_queues(&self) -> bool {
        self.spares_auto_delete_queues
    }

    /// Whether the peer counts no delivery when a mover requeues the messages of a cancelled
    /// consumer. Only Leveret does that, from cluster version 11 on.
    pub fn takes_messages_back(&self) -> bool {
        self.takes_messages_back
    }

    /// Lets messages keep their [originals](PropertiesRef::original). The peer must be the broker of
    /// this process, and the connection must be named as a shovel or a federation link.
    pub fn carry_originals(&mut self) {
        self.carries_originals = true;
    }

    /// The properties without their original, if the peer cannot take it.
    fn plain(&self, properties: &[u8]) -> Option<Vec<u8>> {
        if self.carries_originals && self.fits_frame(properties) {
            None
        } else {
            PropertiesRef::new(properties).without_original()
        }
    }

    /// The reason why the peer cannot take a message of this size, if there is one.
    pub fn why_too_large(
        &self,
        publish: &BasicPublish,
        properties: &[u8],
        body: &[u8],
    ) -> Option<&'static str> {
        match &self.amqp10 {
            Some(link) => (!link.fits(publish, properties, body))
                .then_some("it exceeds the destination's max-message-size"),
            None => (!self.fits_header(properties))
                .then_some("its headers exceed the destination's frame_max"),
        }
    }

    /// Whether the peer accepts a header frame with these properties from a mover.
    pub fn fits_header(&self, properties: &[u8]) -> bool {
        self.fits_frame(properties)
            || self
                .plain(properties)
                .is_some_and(|it| self.fits_frame(&it))
    }

    fn fits_frame(&self, properties: &[u8]) -> bool {
        let slack = if self.serves_movers { 64 << 10 } else { 0 };
        self.frame_max == 0 || properties.len() + 12 <= self.frame_max as usize + slack
    }

    /// Bytes that wait to be written.
    pub fn backlog(&self) -> usize {
        self.unwritten() + self.amqp10.as_ref().map_or(0, |link| link.waiting_bytes())
    }

    /// The part of the backlog that waits only for the stream.
    fn unwritten(&self) -> usize {
        self.output.len() - self.written
    }

    /// Whether any output remains to be written or flushed.
    fn has_output(&self) -> bool {
        self.unwritten() > 0 || self.unflushed
    }

    /// Whether all queued output has been written to the stream and flushed.
    pub fn is_written(&self) -> bool {
        self.backlog() == 0 && !self.unflushed && !self.write_failed
    }

    /// Whether the peer has sent `connection.blocked` and has not lifted it.
    pub fn is_blocked(&self) -> bool {
        self.blocked
    }

    fn put_on(&mut self, channel: u16, method: impl Into<Method>) {
        match &mut self.amqp10 {
            Some(link) => link.put(method.into(), &mut self.output),
            None => put_method(&mut self.output, channel, &method.into()),
        }
    }

    /// Queues a method without waiting for a reply. The next step writes it.
    pub fn put(&mut self, method: impl Into<Method>) {
        self.put_on(CHANNEL, method);
    }

    /// Queues a message for the next steps to write. `properties` holds the encoded property flags
    /// and list.
    pub fn publish(&mut self, publish: BasicPublish, properties: &[u8], body: &[u8]) {
        if let Some(link) = &mut self.amqp10 {
            return link.publish(&publish, properties, body, &mut self.output);
        }
        self.put_on(CHANNEL, publish);
        let plain = self.plain(properties);
        let properties = plain.as_deref().unwrap_or(properties);
        let frame_max = match self.frame_max {
            0 => FRAME_MAX,
            limit => limit,
        };
        content::put(&mut self.output, CHANNEL, properties, body, frame_max);
    }

    /// Sends a synchronous method and waits for its reply. No other synchronous method may be in
    /// flight.
    ///
    /// # Errors
    /// The peer closed the channel or the connection, or did not reply within 60 s.
    pub async fn call(&mut self, method: impl Into<Method>) -> Result<Method, Closed> {
        self.put(method);
        self.answer().await
    }

    async fn answer(&mut self) -> Result<Method, Closed> {
        let until = Instant::now() + ANSWER_TIMEOUT;
        loop {
            let event = timeout_at(until, self.advance(true)).await;
            let event =
                event.map_err(|_| Closed::Lost("timed out waiting for a reply".to_owned()))??;
            let Some(event) = event else { continue };
            let asynchronous = matches!(
                event.method,
                Method::BasicAck(_) | Method::BasicNack(_) | Method::BasicCancel(_)
            );
            if !asynchronous && event.content.is_none() {
                return Ok(event.method);
            }
            self.defer(event)?;
        }
    }

    fn defer(&mut self, event: Incoming) -> Result<(), Closed> {
        if self.pending.len() >= PENDING_MAX {
            return Err(Closed::Lost("the peer does not answer".to_owned()));
        }
        self.pending.push_back(event);
        Ok(())
    }

    /// Closes the channel and opens it again. The broker requeues unacknowledged messages.
    ///
    /// # Errors
    /// The connection is closed or lost.
    pub async fn reopen(&mut self) -> Result<(), Closed> {
        let close = ChannelClose {
            reply_code: ReplyCode::Success.code(),
            ..Default::default()
        };
        self.put(close);
        let until = Instant::now() + ANSWER_TIMEOUT;
        loop {
            let event = timeout_at(until, self.advance(true)).await;
            let event =
                event.map_err(|_| Closed::Lost("timed out waiting for a reply".to_owned()))??;
            // Deliveries that arrive meanwhile are dropped; the close requeues them.
            if let Some(Method::ChannelCloseOk(_)) = event.map(|event| event.method) {
                break;
            }
        }
        self.pending.clear();
        self.call(ChannelOpen::default()).await.map(|_| ())
    }

    /// Opens the channel again after the peer has closed it.
    ///
    /// # Errors
    /// The connection is closed or lost.
    pub async fn open_again(&mut self) -> Result<(), Closed> {
        self.pending.clear();
        self.partial = None;
        self.call(ChannelOpen::default()).await.map(|_| ())
    }

    /// Closes the connection and waits for `connection.close-ok`, which proves that the peer has
    /// processed all earlier acknowledgements.
    ///
    /// # Errors
    /// The connection was lost first, so the fate of those acknowledgements is unknown.
    pub async fn close(self) -> Result<(), Closed> {
        self.close_within(CLOSE_TIMEOUT).await
    }

    /// Like [`Client::close`], with the given timeout.
    ///
    /// # Errors
    /// As [`Client::close`].
    pub async fn close_within(mut self, limit: Duration) -> Result<(), Closed> {
        let close = ConnectionClose {
            reply_code: ReplyCode::Success.code(),
            reply_text: short("Goodbye")?,
            ..Default::default()
        };
        self.put_on(0, close);
        let answered = async {
            while !matches!(self.receive().await?.method, Method::ConnectionCloseOk(_)) {}
            Ok(())
        };
        match timeout(limit, answered).await {
            Ok(result) => result,
            Err(_) => Err(Closed::Lost("no answer to connection.close".to_owned())),
        }
    }

    /// Writes queued output, and reads if `read` is set. Returns the next event, or `None` once the
    /// output has drained. Cancel-safe.
    ///
    /// # Errors
    /// The peer closed the channel or the connection, or the connection was lost.
    pub async fn step(&mut self, read: bool) -> Result<Option<Event>, Closed> {
        let mut incoming = if read && !self.pending.is_empty() {
            self.pending.pop_front()
        } else {
            self.advance(read).await?
        };
        if let Some(Incoming {
            method: Method::BasicReturn(method),
            content: Some(content),
            ..
        }) = &mut incoming
        {
            self.returned = Some((BasicReturn::clone(method), std::mem::take(content)));
        }
        if let Some(Method::BasicDeliver(deliver)) = incoming.as_mut().map(|it| &mut it.method) {
            self.consumer_tag = std::mem::take(&mut deliver.consumer_tag);
        }
        Ok(incoming.map(Event::from))
    }

    /// The consumer of the last `basic.deliver` that [`Client::step`] returned.
    pub fn consumer_tag(&self) -> &ShortStr {
        &self.consumer_tag
    }

    /// Takes the message of the last [`Event::Returned`].
    pub fn take_returned(&mut self) -> Option<(BasicReturn, Content)> {
        self.returned.take()
    }

    /// Waits, without a timeout, for the next method from the peer, and writes queued output
    /// meanwhile. Cancel-safe.
    ///
    /// # Errors
    /// The peer closed the channel or the connection, or the connection was lost.
    pub async fn receive(&mut self) -> Result<Incoming, Closed> {
        if let Some(incoming) = self.pending.pop_front() {
            return Ok(incoming);
        }
        loop {
            if let Some(incoming) = self.advance(true).await? {
                return Ok(incoming);
            }
        }
    }

    /// Writes all queued output. Input is buffered meanwhile, up to [`MESSAGE_BYTES_MAX`], so that
    /// the peer does not block on its own writes. The next read reports a lost connection.
    pub async fn flush(&mut self) {
        while self.has_output() {
            let read = (self.input.len() as u64) < MESSAGE_BYTES_MAX;
            if poll_fn(|cx| self.poll_io(cx, read)).await.is_err() {
                return;
            }
        }
    }

    /// Does I/O until a method is complete (if `read`) or the output has drained (`None`).
    async fn advance(&mut self, read: bool) -> Result<Option<Incoming>, Closed> {
        let mut drained = false;
        loop {
            if read && let Some(event) = self.parse()? {
                return Ok(Some(event));
            }
            if drained {
                return Ok(None);
            }
            let next_heartbeat = self.sent_at + self.heartbeat_interval;
            let no_heartbeats = self.heartbeat_interval.is_zero();
            // Checked here as well, because continuous input would never let the timeout below
            // fire.
            if !no_heartbeats && Instant::now() >= next_heartbeat {
                self.heartbeat(read)?;
            }
            let waited = self.has_output();
            let progress = poll_fn(|cx| self.poll_io(cx, read));
            let result = if no_heartbeats {
                progress.await
            } else {
                match timeout_at(next_heartbeat, progress).await {
                    Ok(result) => result,
                    Err(_) => {
                        self.heartbeat(read)?;
                        continue;
                    }
                }
            };
            // A close method that the peer sent before it disconnected is the more useful error.
            if let Err(why) = result {
                while self.parse()?.is_some() {}
                return Err(Closed::Lost(why));
            }
            drained = waited && !self.has_output();
        }
    }

    /// Queues a heartbeat. Fails if the peer was silent for too long while the client was reading.
    fn heartbeat(&mut self, read: bool) -> Result<(), Closed> {
        let now = Instant::now();
        self.sent_at = now;
        if self.unwritten() == 0 {
            match self.amqp10 {
                Some(_) => self.output.extend(leveret_amqp10_codec::HEARTBEAT),
                None => put_heartbeat(&mut self.output),
            }
        }
        if !read {
            self.received_at = now;
        }
        if now.duration_since(self.received_at) > self.silence_max {
            Err(Closed::Lost("missed heartbeats from the peer".to_owned()))
        } else {
            Ok(())
        }
    }

    /// Writes as much as the stream accepts, and reads once. Ready if anything progressed.
    fn poll_io(&mut self, cx: &mut Context<'_>, read: bool) -> Poll<Result<(), String>> {
        let mut progress = false;
        while self.unwritten() > 0 {
            let rest = self.output.get(self.written..).unwrap_or_default();
            match Pin::new(&mut self.stream).poll_write(cx, rest) {
                Poll::Ready(Ok(0)) => return Poll::Ready(Err("the connection ended".to_owned())),
                Poll::Ready(Ok(written)) => {
                    self.written += written;
                    self.sent_at = Instant::now();
                    progress = true;
                }
                // Keep reading: the peer may have sent the reason for closing.
                Poll::Ready(Err(error)) => {
                    if !read {
                        return Poll::Ready(Err(error.to_string()));
                    }
                    self.written = self.output.len();
                    self.write_failed = true;
                    progress = true;
                }
                Poll::Pending => break,
            }
        }
        self.unflushed |= progress;
        if self.unwritten() == 0 && progress {
            self.output.clear();
            self.written = 0;
            if self.output.capacity() > 4 * BACKLOG_BYTES {
                self.output = Vec::new();
            }
        }
        // TLS buffers bytes until a flush, which may have to wait for the socket.
        if self.unwritten() == 0
            && self.unflushed
            && let Poll::Ready(flushed) = Pin::new(&mut self.stream).poll_flush(cx)
        {
            (self.unflushed, progress) = (false, true);
            if let Err(error) = flushed
                && !read
            {
                return Poll::Ready(Err(error.to_string()));
            }
        }
        if read {
            let start = self.input.len();
            self.input.resize(start + READ_BYTES, 0);
            let mut buf = ReadBuf::new(self.input.get_mut(start..).unwrap_or_default());
            let ready = Pin::new(&mut self.stream).poll_read(cx, &mut buf);
            let count = buf.filled().len();
            self.input.truncate(start + count);
            match ready {
                Poll::Ready(Ok(())) if count == 0 => {
                    return Poll::Ready(Err("the connection ended".to_owned()));
                }
                Poll::Ready(Ok(())) => {
                    self.received_at = Instant::now();
                    progress = true;
                }
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error.to_string())),
                Poll::Pending => {}
            }
        }
        if progress {
            Poll::Ready(Ok(()))
        } else {
            Poll::Pending
        }
    }

    /// Parses the next complete method, with its content, from the input buffer.
    fn parse(&mut self) -> Result<Option<Incoming>, Closed> {
        if let Some(link) = &mut self.amqp10 {
            return link.parse(&mut self.input, &mut self.output);
        }
        let garbled = |why: String| Closed::Lost(format!("invalid AMQP from the peer: {why}"));
        loop {
            let parsed = parse_frame(&self.input, self.inbound_frame_max)
                .map_err(|e| garbled(e.to_string()))?;
            let Some((frame, used)) = parsed else {
                return Ok(None);
            };
            let (channel, kind) = (frame.channel, frame.kind);
            let event = match kind {
                FrameKind::Heartbeat => None,
                FrameKind::Method => {
                    let method =
                        Method::decode(frame.payload).map_err(|e| garbled(e.to_string()))?;
                    self.input.advance(used);
                    if self.partial.is_some() {
                        return Err(garbled("a method in the middle of a message".to_owned()));
                    }
                    if let Some(event) = self.on_method(channel, method)? {
                        return Ok(Some(event));
                    }
                    continue;
                }
                FrameKind::Header | FrameKind::Body => {
                    let partial = self.partial.as_mut().filter(|_| channel == CHANNEL);
                    let partial = partial
                        .ok_or_else(|| garbled("a content frame without a method".to_owned()))?;
                    let complete = match kind {
                        FrameKind::Header => partial.header(
                            frame.payload,
                            self.carries_originals || self.asks_for_originals,
                        ),
                        _ => partial.body(frame.payload),
                    };
                    if complete.map_err(garbled)? {
                        self.partial.take().map(PartialMessage::finish)
                    } else {
                        None
                    }
                }
            };
            self.input.advance(used);
            if let Some(event) = event {
                return Ok(Some(event));
            }
        }
    }

    fn on_method(&mut self, channel: u16, method: Method) -> Result<Option<Incoming>, Closed> {
        let refusal =
            |code: u16, text: &ShortStr| Closed::Refused(code, text.to_string_lossy().into_owned());
        match method {
            Method::ConnectionClose(close) => {
                self.put_on(0, ConnectionCloseOk {});
                Err(refusal(close.reply_code, &close.reply_text))
            }
            Method::ChannelClose(close) => {
                self.put_on(channel, ChannelCloseOk {});
                Err(refusal(close.reply_code, &close.reply_text))
            }
            Method::ConnectionBlocked(_) => {
                self.blocked = true;
                Ok(None)
            }
            Method::ConnectionUnblocked(_) => {
                self.blocked = false;
                Ok(None)
            }
            // A shovel's webhook takes publishes from the far end of a pipe.
            Method::BasicDeliver(_)
            | Method::BasicGetOk(_)
            | Method::BasicReturn(_)
            | Method::BasicPublish(_) => {
                self.partial = Some(PartialMessage::new(method));
                Ok(None)
            }
            method => Ok(Some(Incoming {
                channel,
                method,
                content: None,
            })),
        }
    }
}
