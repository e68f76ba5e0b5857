//! Encodes the deliveries and confirms of the client's session.

use leveret_amqp_codec::PropertiesRef;
use leveret_amqp10_codec::message::{added, outbound};
use leveret_amqp10_codec::{SENT_TIME, Value, encode, put_frame};
use leveret_node::session::{Content, Encoder, Outgoing, Output, Recipient, amended_properties};

use crate::error::{Error, ILLEGAL_STATE, Result};
use crate::link::{Progress, Transfer, handle_of};
use crate::session::{ACCEPTED, REJECTED, Session};

/// A scratch buffer with more capacity is freed after use.
const SCRATCH_BYTES_MAX: usize = 256 << 10;

/// The output of a connection, and the sessions that write to it.
#[derive(Debug, Default)]
pub struct Wire {
    pub output: Output,
    /// The sessions, by channel.
    pub sessions: Vec<Option<Box<Session>>>,
    /// The sorted channels of the sessions that may have work left or hold transfers. A poll visits
    /// only these.
    pub active: Vec<u16>,
    /// The start of the message that is being delivered.
    pub scratch: Vec<u8>,
    /// The node adds the header [`SENT_TIME`] to its deliveries.
    pub has_sent_times: bool,
}

/// Adds a delivery's header [`SENT_TIME`] to the `stored` properties as an annotation. The header
/// alone does not reach the consumer of a message that keeps its publisher's annotations.
#[cold]
fn with_sent_time((_, _, properties, _): Content<'_>, stored: &[u8]) -> Option<Vec<u8>> {
    let name = SENT_TIME.as_bytes();
    let header = PropertiesRef::new(properties).headers()?.get(name)?;
    let time = Value::Long(header.value().ok()?.as_integer()?);
    let encoded = encode::to_vec(|out| encode::put(out, time));
    Some(added::amend(stored, 0, &[(name, &encoded)]))
}

#[inline]
fn activate(active: &mut Vec<u16>, channel: u16) {
    if let Err(at) = active.binary_search(&channel) {
        active.insert(at, channel);
    }
}

impl Wire {
    /// Removes the sessions from `active` that have nothing left to do.
    pub fn deactivate_idle(&mut self) {
        self.active
            .retain(|channel| match self.sessions.get(usize::from(*channel)) {
                Some(Some(it)) => {
                    it.has_link_work
                        || it.backlog.has_changed
                        || it.backlog.has_leased()
                        || it.held_bytes > 0
                        || !it.presettled.is_empty()
                }
                _ => false,
            });
    }

    fn active_sessions(&self) -> impl Iterator<Item = &Session> {
        let session = |channel: &u16| self.sessions.get(usize::from(*channel))?.as_deref();
        self.active.iter().filter_map(session)
    }

    /// The memory of the transfers that the sessions hold.
    pub fn held_bytes(&self) -> usize {
        self.active_sessions()
            .map(|session| session.held_bytes)
            .sum()
    }

    /// Whether an unwritten delivery may depend on the delivery lease.
    #[inline]
    pub fn has_leased(&self) -> bool {
        self.output.has_first_deliveries()
            || self
                .active_sessions()
                .any(|session| session.backlog.has_leased())
    }

    /// Clears `first-acquirer` in the unwritten deliveries that depend on the delivery lease.
    #[cold]
    pub fn mark_redelivered(&mut self) {
        self.output.mark_first_deliveries(|from_flag| {
            if let Some(flag) = from_flag.first_mut() {
                *flag = outbound::FALSE;
            }
        });
        for session in self.sessions.iter_mut().flatten() {
            session.backlog.mark_redelivered();
        }
    }

    #[inline]
    pub fn session(&mut self, channel: u16) -> Result<(&mut Session, &mut Output)> {
        match self.sessions.get_mut(usize::from(channel)) {
            Some(Some(session)) => {
                activate(&mut self.active, channel);
                Ok((session, &mut self.output))
            }
            _ => Err(Error::connection(
                ILLEGAL_STATE,
                format!("channel {channel} has no session"),
            )),
        }
    }

    pub fn send(&mut self, channel: u16, code: u64, fields: &[Value<'_>]) {
        put_frame(self.output.buffer(), channel, code, fields);
    }
}

impl Encoder for Wire {
    #[inline]
    fn is_full(&self) -> bool {
        self.output.is_full()
    }

    fn deliver(&mut self, outgoing: &Outgoing<'_>) {
        let session = self.sessions.get_mut(usize::from(outgoing.channel - 1));
        let (Some(Some(session)), Recipient::Consumer(consumer)) = (session, outgoing.recipient)
        else {
            return;
        };
        activate(&mut self.active, session.channel);
        self.scratch.clear();
        let mut stored = amended_properties(outgoing.message);
        if self.has_sent_times
            && let Some(stamped) = with_sent_time(outgoing.content, &stored)
        {
            stored = stamped.into();
        }
        let rest = outbound::convert(
            outgoing.content,
            &stored,
            outgoing.redelivered,
            &mut self.scratch,
        );
        let transfer = Transfer {
            progress: Progress {
                handle: handle_of(consumer),
                tag: Some(outgoing.delivery_tag),
                leased_at: rest.first_acquirer_at.filter(|_| outgoing.is_leased),
                ..Progress::default()
            },
            head: &self.scratch,
            body: (!rest.body.is_empty()).then_some(outgoing.message),
            footer: rest.footer,
        };
        session.send(&mut self.output, transfer);
        if self.scratch.capacity() > SCRATCH_BYTES_MAX {
            self.scratch = Vec::new();
        }
    }

    fn confirm(&mut self, number: u16, first: u64, last: u64) {
        if let Ok((session, out)) = self.session(number - 1) {
            session.confirm(out, last - first + 1, ACCEPTED);
        }
    }

    fn reject(&mut self, number: u16, first: u64, last: u64) {
        if let Ok((session, out)) = self.session(number - 1) {
            session.confirm(out, last - first + 1, REJECTED);
        }
    }

    /// A message returns only to the [`Returns`] of its publish, as direct replies are not mandatory.
    fn unroutable(&mut self, _: u16, _: &str, _: Content<'_>) {}
}

/// The output of one publish, which sends nothing but the return of its message.
#[derive(Default)]
pub struct Returns {
    pub is_unroutable: bool,
}

impl Encoder for Returns {
    fn is_full(&self) -> bool {
        true
    }

    fn deliver(&mut self, _: &Outgoing<'_>) {}

    fn confirm(&mut self, _: u16, _: u64, _: u64) {}

    fn reject(&mut self, _: u16, _: u64, _: u64) {}

    fn unroutable(&mut self, _: u16, _: &str, _: Content<'_>) {
        self.is_unroutable = true;
    }
}
