//! The state of a link (part 2.6). Directions are the broker's.

use std::collections::VecDeque;
use std::sync::Arc;

use leveret_queue::Message;
use leveret_topology::QueueInfo;

use crate::address::Address;
use crate::error::Error;

#[derive(Debug)]
pub enum Link {
    Incoming(Incoming),
    Outgoing(Outgoing),
    /// The broker has sent its detach, and ignores the link's frames until the client's.
    Detached,
    /// The client has sent its detach, and the answer waits for the deletion of a temporary queue.
    Detaching,
}

impl Link {
    /// The size of the delivery that is still arriving.
    pub fn partial_bytes(&self) -> usize {
        match self {
            Link::Incoming(link) => {
                let deliveries = link.partial.iter().chain(link.held.as_deref());
                deliveries.map(|delivery| delivery.bytes.len()).sum()
            }
            _ => 0,
        }
    }
}

/// The destination of a client's messages.
#[derive(Debug)]
pub enum Target {
    Fixed(Address<'static>),
    /// Each message has its address in `to`.
    Anonymous,
    /// The management node, which answers on the outgoing link of this name.
    Management(Box<[u8]>),
}

impl Target {
    pub fn address(&self) -> Option<&Address<'static>> {
        match self {
            Target::Fixed(address) => Some(address),
            Target::Anonymous | Target::Management(_) => None,
        }
    }
}

#[derive(Debug)]
pub struct Incoming {
    pub target: Target,
    /// The size of the largest message that the broker accepts.
    pub size_max: u64,
    pub delivery_count: u32,
    /// The credit that the client has left. Backpressure on the socket bounds a client that ignores it.
    pub credit: u32,
    pub partial: Option<Partial>,
    /// The link has had a complete delivery.
    pub has_published: bool,
    /// The route of the last message, unless the target names the exchange and the routing key.
    pub last_route: Option<Box<Route>>,
    /// The link has no whole address, and was attached during the current block. None of its
    /// messages can have been in flight when that began.
    pub is_new_in_block: bool,
    /// A complete delivery that waits until `max-bytes` lets it pass.
    pub held: Option<Box<Partial>>,
    /// The client has detached the link, which only remains to publish a settled `held`.
    pub is_detached: bool,
    /// The tag of the last delivery that took several frames.
    pub first_tag: Vec<u8>,
    /// The queue to which the link has sent, if its deletion closes the link.
    pub queue: Option<Arc<QueueInfo>>,
    /// Counts the link among the node's publishers.
    pub _counted: Option<Arc<()>>,
}

impl Incoming {
    /// Whether the link holds a message whose client would not learn of its loss from an outcome.
    pub fn holds_settled(&self) -> bool {
        (self.held.as_ref()).is_some_and(|held| held.unsettled_id.is_none())
    }
}

#[derive(Debug, Default)]
pub struct Route {
    pub exchange: Vec<u8>,
    pub key: Vec<u8>,
}

/// A delivery whose last frame has not arrived.
#[derive(Debug, Default)]
pub struct Partial {
    /// The delivery id, unless the client has settled the delivery.
    pub unsettled_id: Option<u32>,
    pub bytes: Vec<u8>,
}

/// The origin of the messages for a client.
#[derive(Debug, PartialEq, Eq)]
pub enum Source {
    Queue,
    /// Direct reply-to.
    Replies,
    /// The management node, for requests on the incoming link of this name.
    Management(Box<[u8]>),
}

#[derive(Debug)]
pub struct Outgoing {
    pub source: Source,
    /// The broker settles each delivery when it sends it.
    pub is_presettled: bool,
    /// The size of the largest message that the client accepts; 0 means any.
    pub size_max: u64,
    pub delivery_count: u32,
    pub credit: u32,
    /// The link's queue has none of the credit, because the session has a backlog.
    pub is_stalled: bool,
    /// The numbers of the late deliveries that suspend the link until the client settles them.
    pub late: Vec<u64>,
    /// The drain flag of the client's last flow.
    pub drains: bool,
    /// The client has asked for a drain or an echo.
    pub owes_flow: bool,
    /// Replies that wait for credit. A queue keeps its messages itself.
    pub waiting: VecDeque<HeldTransfer>,
    /// The reason to detach the link at the end of the poll.
    pub failure: Option<Error>,
}

impl Outgoing {
    pub fn new(source: Source, is_presettled: bool, size_max: u64) -> Outgoing {
        Outgoing {
            is_presettled: is_presettled || source != Source::Queue,
            source,
            size_max,
            delivery_count: 0,
            credit: 0,
            is_stalled: false,
            late: Vec::new(),
            drains: false,
            owes_flow: false,
            waiting: VecDeque::new(),
            failure: None,
        }
    }

    /// The credit that the link's queue may use.
    pub fn queue_credit(&self) -> u32 {
        if self.is_stalled || !self.late.is_empty() {
            0
        } else {
            self.credit
        }
    }

    #[inline]
    pub fn use_credit(&mut self, count: u32) {
        self.delivery_count = self.delivery_count.wrapping_add(count);
        self.credit = self.credit.saturating_sub(count);
    }
}

/// The tag of an outgoing link's consumer.
pub fn consumer_tag(handle: u32) -> Vec<u8> {
    handle.to_string().into_bytes()
}

/// The inverse of [`consumer_tag`].
#[inline]
pub fn handle_of(tag: &[u8]) -> u32 {
    tag.iter()
        .fold(0, |handle, digit| handle * 10 + u32::from(digit - b'0'))
}

/// The state of an outgoing delivery.
#[derive(Clone, Copy, Debug, Default)]
pub struct Progress {
    pub handle: u32,
    /// The channel's delivery tag, for a message from a queue.
    pub tag: Option<u64>,
    pub is_presettled: bool,
    /// The message is a direct reply or a management response.
    pub is_reply: bool,
    /// The bytes of the message that are in the output.
    pub sent: usize,
    /// The offset of an unsent `first-acquirer` that is true only while the delivery lease holds.
    pub leased_at: Option<usize>,
}

/// An outgoing delivery, whose message is `head`, `body` and `footer`.
#[derive(Debug, Default)]
pub struct Transfer<'a> {
    pub progress: Progress,
    pub head: &'a [u8],
    /// The message whose whole body follows.
    pub body: Option<&'a Message>,
    pub footer: &'a [u8],
}

/// A [`Transfer`] that waits for credit or for the session's window.
#[derive(Debug)]
pub struct HeldTransfer {
    pub progress: Progress,
    head: Vec<u8>,
    body: Option<Message>,
    footer: Vec<u8>,
}

impl Transfer<'_> {
    #[inline]
    pub fn size(&self) -> usize {
        self.head.len() + self.body.map_or(0, |it| it.body_len() as usize) + self.footer.len()
    }

    pub fn hold(&self) -> HeldTransfer {
        HeldTransfer {
            progress: self.progress,
            head: self.head.to_vec(),
            body: self.body.cloned(),
            footer: self.footer.to_vec(),
        }
    }
}

impl HeldTransfer {
    pub fn as_transfer(&self) -> Transfer<'_> {
        Transfer {
            progress: self.progress,
            head: &self.head,
            body: self.body.as_ref(),
            footer: &self.footer,
        }
    }

    /// Clears a `first-acquirer` that depends on the delivery lease.
    pub fn mark_redelivered(&mut self) {
        if let Some(flag) = self
            .progress
            .leased_at
            .take()
            .and_then(|at| self.head.get_mut(at))
        {
            *flag = leveret_amqp10_codec::message::outbound::FALSE;
        }
    }

    /// The memory of a reply. A message from a queue is counted there, and bounded by its credit.
    pub fn weight(&self) -> usize {
        usize::from(self.progress.is_reply)
            * (size_of::<HeldTransfer>() + self.as_transfer().size())
    }
}
