//! One connection to a peer that this node dialled: frames out, requests and their answers.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use leveret_bytes::NodeId;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::sync::oneshot;

use super::repeats::Repeats;
use crate::name::NodeName;
use crate::wire::frame::{Body, Frame, FrameError, Header, OutFrame, flags};
use crate::wire::hello::{ClusterId, Hello, Purpose};
use crate::wire::sender::{FrameSender, Lane, SendError};

/// Maximum requests in flight per connection.
const REQUESTS_MAX: usize = 65_536;

/// The identity of a connected peer. Only the cookie is verified; these fields are self-reported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerId {
    /// The node id; zero until assigned.
    pub node: NodeId,
    /// Its name.
    pub name: NodeName,
    /// The node's disk id.
    pub disk_id: u64,
    /// The peer's boot number.
    pub boot: u64,
    /// Its cluster; zero before it has one.
    pub cluster: ClusterId,
}

impl From<&Hello> for PeerId {
    fn from(hello: &Hello) -> Self {
        PeerId {
            node: hello.node,
            name: hello.name.clone(),
            disk_id: hello.disk_id,
            boot: hello.boot,
            cluster: hello.cluster,
        }
    }
}

/// Why a request has no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// There is no connection to the node. Nothing was sent.
    #[error("there is no connection to the node")]
    NotConnected,
    /// The send queue or the request table is full. Nothing was sent.
    #[error("the send queue to the node is full")]
    Full,
    /// The connection closed. The peer may have executed the request.
    #[error("the connection closed before the response")]
    Broken,
    /// The request timed out. The peer may still execute it.
    #[error("timed out")]
    TimedOut,
    /// The peer replied with an error.
    #[error("{0}")]
    Failed(String),
    /// The request is too long to be one frame.
    #[error(transparent)]
    Frame(#[from] FrameError),
}

impl From<SendError> for RequestError {
    fn from(error: SendError) -> Self {
        match error {
            SendError::Full => RequestError::Full,
            SendError::Closed => RequestError::NotConnected,
        }
    }
}

#[derive(Default)]
struct Waiting {
    answers: FxHashMap<u64, oneshot::Sender<Frame>>,
    closed: bool,
}

struct Inner {
    peer: PeerId,
    purpose: Purpose,
    sender: FrameSender,
    repeats: Repeats,
    next_id: AtomicU64,
    waiting: Mutex<Waiting>,
}

/// An outgoing connection, shared by its clones. It lasts until the peer or the network closes it.
#[derive(Clone)]
pub struct Link(Arc<Inner>);

impl Link {
    pub(super) fn new(
        peer: PeerId,
        purpose: Purpose,
        sender: FrameSender,
        repeats: Repeats,
    ) -> Link {
        Link(Arc::new(Inner {
            peer,
            purpose,
            sender,
            repeats,
            next_id: AtomicU64::new(1),
            waiting: Mutex::default(),
        }))
    }

    /// The connected peer.
    pub fn peer(&self) -> &PeerId {
        &self.0.peer
    }

    /// The connection's purpose.
    pub fn purpose(&self) -> Purpose {
        self.0.purpose
    }

    /// The sender, for one-way frames.
    pub fn sender(&self) -> &FrameSender {
        &self.0.sender
    }

    /// Whether both are the same connection.
    pub fn is(&self, other: &Link) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Queues a one-way frame.
    ///
    /// # Errors
    /// It is too long, the lane is full, or the connection has ended.
    pub fn push(
        &self,
        lane: Lane,
        kind: u8,
        group: u16,
        body: impl Into<Body>,
    ) -> Result<(), RequestError> {
        let frame = one_way_frame(kind, group, body)?;
        Ok(self.0.sender.try_send(lane, frame)?)
    }

    /// Queues a one-way frame in the bulk lane. Frames of one group but of different sequences may
    /// change places. With `may_delay`, the frame may wait briefly to share a write.
    ///
    /// # Errors
    /// As [`Link::push`].
    pub fn push_in_sequence(
        &self,
        kind: u8,
        (group, sequence): (u16, Option<u64>),
        body: impl Into<Body>,
        may_delay: bool,
    ) -> Result<(), RequestError> {
        let header = Header {
            kind,
            group,
            ..Header::default()
        };
        let sender = self.sender();
        let queue = |frame: OutFrame| {
            if may_delay {
                sender.try_send_later(Lane::Bulk, frame.in_sequence(sequence))
            } else {
                sender.try_send(Lane::Bulk, frame.in_sequence(sequence))
            }
        };
        self.0.repeats.send(sender, header, body.into(), &queue)
    }

    /// Whether both are the same connection.
    pub fn is_same(&self, other: &Link) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Queues a request and returns a future for its reply.
    ///
    /// # Errors
    /// As [`Link::push`], or `REQUESTS_MAX` requests are already in flight.
    pub fn begin(
        &self,
        lane: Lane,
        kind: u8,
        group: u16,
        body: impl Into<Body>,
    ) -> Result<Answer, RequestError> {
        let id = self.0.next_id.fetch_add(1, Ordering::Relaxed);
        let header = Header {
            kind,
            flags: flags::REQUEST,
            group,
            id,
        };
        let (answer, receiver) = oneshot::channel();
        {
            let mut waiting = self.0.waiting.lock();
            if waiting.closed {
                return Err(RequestError::NotConnected);
            }
            if waiting.answers.len() >= REQUESTS_MAX {
                return Err(RequestError::Full);
            }
            waiting.answers.insert(id, answer);
        }
        let link = self.clone();
        // From here on, dropping `pending` unregisters the request.
        let pending = Answer { link, id, receiver };
        let queue = |frame| self.0.sender.try_send(lane, frame);
        match lane {
            Lane::Bulk => self
                .0
                .repeats
                .send(self.sender(), header, body.into(), &queue)?,
            Lane::Urgent => queue(OutFrame::new(header, body)?)?,
        }
        Ok(pending)
    }

    /// Sends a request and waits up to `timeout` for its reply.
    ///
    /// # Errors
    /// [`RequestError`].
    pub async fn request(
        &self,
        lane: Lane,
        kind: u8,
        group: u16,
        body: impl Into<Body>,
        timeout: Duration,
    ) -> Result<Frame, RequestError> {
        let answer = self.begin(lane, kind, group, body)?;
        match tokio::time::timeout(timeout, answer).await {
            Ok(answered) => answered,
            Err(_) => Err(RequestError::TimedOut),
        }
    }

    /// Delivers a reply, or drops it if the request was cancelled.
    pub(super) fn answered(&self, frame: Frame) {
        let waiting = self.0.waiting.lock().answers.remove(&frame.header.id);
        if let Some(waiting) = waiting {
            // The caller may have just cancelled.
            let _ = waiting.send(frame);
        }
    }

    /// Closes the connection and fails all pending requests.
    pub(super) fn end(&self) {
        self.0.sender.abort();
        let mut waiting = self.0.waiting.lock();
        waiting.closed = true;
        waiting.answers.clear();
    }
}

/// Builds a one-way frame.
fn one_way_frame(kind: u8, group: u16, body: impl Into<Body>) -> Result<OutFrame, FrameError> {
    let header = Header {
        kind,
        group,
        ..Header::default()
    };
    OutFrame::new(header, body)
}

impl std::fmt::Debug for Link {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} link to {}", self.0.purpose, self.0.peer.name)
    }
}

/// A pending reply. Dropping it cancels the request locally, but the peer may still execute it.
#[derive(Debug)]
pub struct Answer {
    link: Link,
    id: u64,
    receiver: oneshot::Receiver<Frame>,
}

impl Future for Answer {
    type Output = Result<Frame, RequestError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.receiver).poll(context).map(|received| {
            let frame = received.map_err(|_| RequestError::Broken)?;
            if frame.header.flags & flags::FAILED == 0 {
                return Ok(frame);
            }
            let reason = String::from_utf8_lossy(&frame.body);
            Err(RequestError::Failed(
                reason
                    .chars()
                    .filter(|c| !c.is_control())
                    .take(1024)
                    .collect(),
            ))
        })
    }
}

impl Drop for Answer {
    fn drop(&mut self) {
        self.link.0.waiting.lock().answers.remove(&self.id);
    }
}
