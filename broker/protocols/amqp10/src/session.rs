//! A session (part 2.5): its windows, delivery ids and links, and the frames that carry them.

use std::collections::{BTreeMap, VecDeque};

use leveret_amqp10_codec::Value::{self, Binary, Bool, Encoded, Null, Uint};
use leveret_amqp10_codec::descriptor::{DISPOSITION, FLOW, TRANSFER};
use leveret_amqp10_codec::{begin_frame, end_frame, put_frame};
use leveret_node::session::Output;
use leveret_queue::Message;
use leveret_topology::Name;

use crate::backlog::Backlog;
use crate::error::{Error, LIMIT_EXCEEDED, Result, SIZE_EXCEEDED, UNATTACHED_HANDLE};
use crate::link::{HeldTransfer, Link, Source, Transfer};

/// The broker sets no limit on its own transfers. Some clients read the window as a signed number.
pub const OUTGOING_WINDOW: u32 = i32::MAX as u32;
/// An upper bound on the bytes of a transfer frame before its payload.
const TRANSFER_BYTES_MAX: usize = 48;
/// The bytes of held replies at which a session takes no further reply.
const HELD_BYTES_MAX: usize = 8 << 20;

/// The outcomes, encoded without fields.
pub const ACCEPTED: &[u8] = b"\x00\x53\x24\x45";
pub const REJECTED: &[u8] = b"\x00\x53\x25\x45";
pub const RELEASED: &[u8] = b"\x00\x53\x26\x45";

/// A client's delivery that awaits its outcome.
#[derive(Debug, Clone, Copy)]
pub struct Unconfirmed {
    pub id: u32,
    pub handle: u32,
}

#[derive(Debug, Default)]
pub struct Session {
    /// The channel, which is the same in both directions. So are the handles.
    pub channel: u16,
    /// The size of the largest frame that the broker may send.
    pub frame_max: usize,
    /// The broker has sent its end, and ignores the session's frames until the client's.
    pub is_ended: bool,
    pub links: BTreeMap<u32, Link>,
    /// The names and addresses of the links, by handle.
    pub labels: BTreeMap<u32, crate::report::LinkLabel>,
    /// The queues that end with their links, by handle.
    pub temporary: BTreeMap<u32, Name>,

    /// The incoming window that each flow restores.
    pub window: u32,
    pub window_used: u32,
    pub next_incoming_id: u32,
    /// The outgoing window that the client has stated last, and the transfer id at its start.
    pub remote_outgoing: (u32, u32),
    /// The publishes that await their confirms; `None` for one that is settled already.
    pub unconfirmed: VecDeque<Option<Unconfirmed>>,

    pub remote_window: u32,
    pub next_outgoing_id: u32,
    /// The number of deliveries so far. A delivery id is its low 32 bits.
    pub deliveries: u64,
    /// The handle and delivery tag of each unsettled delivery, by its number.
    pub unsettled: BTreeMap<u64, (u32, u64)>,
    /// The delivery tags of pre-settled deliveries that are sent and still to be acknowledged.
    pub presettled: Vec<u64>,
    /// Deliveries that wait for the client's window.
    pub backlog: Backlog,
    /// The weight of the replies that wait in `backlog` or in the links.
    pub held_bytes: usize,
    /// The handle from which on stalled links get their credit back first.
    pub next_turn: u32,
    /// A link may owe a flow, or have failed.
    pub has_link_work: bool,
    /// A link may be suspended, because it has late deliveries.
    pub has_suspended: bool,
    /// By handle, the id and tag of a link's last late delivery that the broker has settled, until
    /// the client responds.
    pub last_late: BTreeMap<u32, (u32, u64)>,
}

/// The number of a session's `SessionChannel`, and its index among the channels.
#[inline]
pub fn channel_number(channel: u16) -> u16 {
    channel.wrapping_add(1)
}

impl Session {
    #[inline]
    pub fn link(&mut self, handle: u32) -> Result<&mut Link> {
        let unattached =
            || Error::session(UNATTACHED_HANDLE, format!("no link has handle {handle}"));
        self.links.get_mut(&handle).ok_or_else(unattached)
    }

    /// Sends a flow with the session's state, followed by a link's fields if there are any.
    pub fn put_flow(&mut self, out: &mut Output, link: &[Value<'_>]) {
        self.window_used = 0;
        let own = [
            self.next_incoming_id,
            self.window,
            self.next_outgoing_id,
            OUTGOING_WINDOW,
        ]
        .map(Uint);
        put_frame(out.buffer(), self.channel, FLOW, &[&own, link].concat());
    }

    /// Sets the credit of an incoming link.
    pub fn grant(&mut self, out: &mut Output, handle: u32, credit: u32) {
        if let Some(Link::Incoming(link)) = self.links.get_mut(&handle)
            && !link.is_detached
        {
            link.credit = credit;
            let fields = [handle, link.delivery_count, credit].map(Uint);
            self.put_flow(out, &fields);
        }
    }

    /// Settles the client's deliveries from `first` to `last`.
    pub fn put_outcome(&self, out: &mut Output, (first, last): (u32, u32), outcome: &[u8]) {
        let last = if last == first { Null } else { Uint(last) };
        let fields = [Bool(true), Uint(first), last, Bool(true), Encoded(outcome)];
        put_frame(out.buffer(), self.channel, DISPOSITION, &fields);
    }

    /// Settles the next `count` publishes, with one frame for each run of delivery ids.
    pub fn confirm(&mut self, out: &mut Output, count: u64, outcome: &[u8]) {
        let count = self.unconfirmed.len().min(count as usize);
        let mut ids = self
            .unconfirmed
            .range(..count)
            .flatten()
            .map(|publish| publish.id)
            .peekable();
        while let Some(first) = ids.next() {
            let mut last = first;
            while let Some(next) = ids.next_if(|id| last.checked_add(1) == Some(*id)) {
                last = next;
            }
            self.put_outcome(out, (first, last), outcome);
        }
        self.unconfirmed.drain(..count);
    }

    /// Removes the first unsettled delivery with an id from `first` to `last`, and returns its tag.
    #[inline]
    pub fn take_unsettled(&mut self, first: u32, last: u32) -> Option<u64> {
        // Ids are serial numbers (RFC 1982), so `first` is within 2^31 of the next one.
        let ahead = i64::from(first.wrapping_sub(self.deliveries as u32).cast_signed());
        let span = u32::try_from(last.wrapping_sub(first).cast_signed()).ok()?;
        let from = self.deliveries.saturating_add_signed(ahead);
        let to = self
            .deliveries
            .checked_add_signed(ahead + i64::from(span))?;
        let number = *self.unsettled.range(from..=to).next()?.0;
        self.unsettled.remove(&number).map(|(_, tag)| tag)
    }

    /// Sends a delivery, or holds it. A link that cannot take it fails, which requeues it.
    #[inline]
    pub fn send(&mut self, out: &mut Output, mut transfer: Transfer<'_>) {
        let Some(Link::Outgoing(link)) = self.links.get_mut(&transfer.progress.handle) else {
            return;
        };
        let (size, is_reply) = (transfer.size() as u64, link.source != Source::Queue);
        if link.size_max > 0 && size > link.size_max {
            let text = format!(
                "a message of {size} bytes exceeds the link's limit of {}",
                link.size_max
            );
            link.failure = Some(Error::link(SIZE_EXCEEDED, text));
        } else if is_reply && self.held_bytes >= HELD_BYTES_MAX {
            link.failure = Some(Error::link(
                LIMIT_EXCEEDED,
                "too many replies wait for credit",
            ));
        }
        if link.failure.is_some() {
            self.has_link_work = true;
            return;
        }
        transfer.progress.is_presettled = link.is_presettled;
        transfer.progress.is_reply = is_reply;
        transfer.progress.tag.take_if(|_| is_reply);
        if is_reply && link.credit == 0 {
            let held = transfer.hold();
            self.held_bytes += held.weight();
            return link.waiting.push_back(held);
        }
        link.use_credit(1);
        if !self.backlog.is_empty() || !self.write(out, &mut transfer) {
            let held = transfer.hold();
            self.held_bytes += held.weight();
            self.backlog.push(held);
        }
    }

    /// Sends as much of the backlog as the client's window allows.
    pub fn send_backlog(&mut self, out: &mut Output) {
        let mut backlog = std::mem::take(&mut self.backlog);
        while let Some(held) = backlog.front() {
            let mut transfer = held.as_transfer();
            if !self.write(out, &mut transfer) {
                held.progress = transfer.progress;
                break;
            }
            self.held_bytes -= backlog.pop().map_or(0, |it| it.weight());
        }
        self.backlog = backlog;
    }

    /// Writes frames while the client's window is open. Returns whether the delivery is complete.
    #[inline]
    fn write(&mut self, out: &mut Output, transfer: &mut Transfer<'_>) -> bool {
        let size = transfer.size();
        let parts = [
            transfer.head,
            transfer.body.map_or(&[][..], Message::body),
            transfer.footer,
        ];
        let progress = &mut transfer.progress;
        while progress.sent < size {
            if self.remote_window == 0 {
                return false;
            }
            self.remote_window -= 1;
            self.next_outgoing_id = self.next_outgoing_id.wrapping_add(1);
            let (mut from, mut to) = (
                progress.sent,
                size.min(progress.sent + self.frame_max - TRANSFER_BYTES_MAX),
            );
            progress.sent = to;
            self.deliveries += u64::from(from == 0);
            let id = (self.deliveries - 1) as u32;
            let tag = id.to_be_bytes();
            let fields = [
                Uint(progress.handle),
                Uint(id),
                Binary(&tag),
                Uint(0),
                Bool(progress.is_presettled),
                Bool(to < size),
            ];
            let start = begin_frame(out.buffer(), self.channel, TRANSFER, &fields);
            end_frame(out.buffer(), start, to - from);
            if let Some(at) = progress.leased_at.take() {
                let payload_at = out.buffer().len();
                out.note_first_delivery(payload_at + at);
            }
            if let Some(tag) = progress.tag.take_if(|_| !progress.is_presettled) {
                self.unsettled
                    .insert(self.deliveries - 1, (progress.handle, tag));
            }
            for part in parts {
                let slice = &part[from.min(part.len())..to.min(part.len())];
                match transfer.body {
                    Some(message) => out.put_body(message, slice),
                    None => out.buffer().extend_from_slice(slice),
                }
                (from, to) = (
                    from.saturating_sub(part.len()),
                    to.saturating_sub(part.len()),
                );
            }
        }
        self.presettled.extend(progress.tag);
        true
    }

    /// Moves a link that the client detaches to a spare handle, if it holds a settled message. The
    /// client may use its own handle again at once.
    pub fn keep_settled(&mut self, handle: u32) {
        let last = self.links.last_key_value().map_or(0, |(last, _)| *last);
        if let Some(spare) = last.max(1 << 31).checked_add(1)
            && let Some(link) = self.links.get_mut(&handle)
            && let Link::Incoming(incoming) = link
            && incoming.holds_settled()
        {
            incoming.is_detached = true;
            let kept = std::mem::replace(link, Link::Detaching);
            self.links.insert(spare, kept);
        }
    }

    /// Replaces a link with a detached state, and forgets its deliveries.
    pub fn retire(&mut self, handle: u32, state: Link) {
        if let Some(Link::Outgoing(link)) = self.links.insert(handle, state) {
            let own = self.backlog.remove(handle);
            let held = own.iter().chain(&link.waiting);
            self.held_bytes -= held.map(HeldTransfer::weight).sum::<usize>();
            self.unsettled.retain(|_, (owner, _)| *owner != handle);
        }
    }
}
