//! State that the channels of a connection share: the output buffer, the publish batch, the pending
//! confirms and the route cache.

use std::sync::Arc;

use leveret_cluster::{GroupId, Notify};
use leveret_node::outbox::{Event, Outbox};
use leveret_node::pending_reply::{Answer, Asked, PendingReply, Question};
use leveret_node::{Counts, InUse, Node};
use leveret_protocol::{Method, ReplyCode, encode};
use leveret_queue::{Delivery, EntryBuilder};
use leveret_replication::session::Refused;
use leveret_storage::{AppendError, Location};
use leveret_topology::{OwnerId, QueueInfo, Refusal};
use leveret_trace::Tap;

use super::batch::{Batch, ENTRY_BYTES_MAX, InSession, Mark};
use super::confirms::{Confirms, Pending};
use super::routes::RouteCache;
use leveret_node::auth::Principal;

/// An AMQP exception: the reason why a method failed. The reply code decides whether the channel or
/// the whole connection is closed.
#[derive(Debug, Clone)]
pub struct Fault {
    /// The reply code.
    pub code: ReplyCode,
    /// The reply text, without the name of the code.
    pub text: String,
    /// Whether the connection is closed. True for hard codes, and for soft codes passed to
    /// [`Fault::hard`].
    pub hard: bool,
    /// Set if this is not an error: the method waits for an answer, and its handler runs again when
    /// the answer arrives.
    pub waits: bool,
}

impl Fault {
    /// Creates a channel or connection exception, as `code` requires.
    pub fn new(code: ReplyCode, text: impl Into<String>) -> Fault {
        Fault {
            code,
            text: text.into(),
            hard: code.is_hard(),
            waits: false,
        }
    }

    /// Creates a connection exception, even if `code` is a soft one.
    pub fn hard(code: ReplyCode, text: impl Into<String>) -> Fault {
        Fault {
            code,
            text: text.into(),
            hard: true,
            waits: false,
        }
    }

    /// Suspends the handler until an answer arrives.
    fn wait() -> Fault {
        Fault {
            code: ReplyCode::InternalError,
            text: String::new(),
            hard: false,
            waits: true,
        }
    }

    /// Logs an answer whose type does not match the question, which means a bug or a faulty peer,
    /// and returns 541 INTERNAL_ERROR.
    pub fn mixed_up(answer: &Answer) -> Fault {
        tracing::error!(?answer, "an answer of the wrong kind");
        Fault::new(ReplyCode::InternalError, "unexpected answer")
    }

    /// Creates a 406 PRECONDITION_FAILED channel exception.
    pub fn precondition(text: impl Into<String>) -> Fault {
        Fault::new(ReplyCode::PreconditionFailed, text)
    }
}

impl From<Refusal> for Fault {
    fn from(refusal: Refusal) -> Self {
        Fault::new(refusal.reply_code, refusal.text)
    }
}

impl From<AppendError> for Fault {
    fn from(error: AppendError) -> Self {
        Fault::new(ReplyCode::InternalError, error.to_string())
    }
}

/// Unwritten journal bytes at which publishers without confirms are paced to the disk.
const PACE_BYTES: u64 = 2 << 20;

/// Replies that must not be sent until a journal record is durable. The connection processes no
/// input in the meantime.
#[derive(Debug)]
pub struct Hold {
    /// The journal record to wait for.
    pub at: Location,
    /// The encoded frames to send once the record is durable.
    pub reply: Vec<u8>,
}

/// State that the channels of one connection share. The connection passes it to every channel
/// handler.
#[derive(Debug)]
pub struct Core {
    /// The node that serves the connection.
    pub node: Arc<Node>,
    /// Receives deliveries and events for this connection from other threads.
    pub outbox: Arc<Outbox>,
    /// The connection's id, which identifies it as the owner of exclusive queues.
    pub id: OwnerId,
    /// The authenticated client.
    pub session: Principal,
    /// Encoded frames waiting to be written to the socket.
    pub out: Vec<u8>,
    /// Publishes and settlements that were parsed but not yet submitted.
    pub batch: Batch,
    /// Submitted publishes that are not yet durable or committed.
    pub confirms: Confirms,
    /// Recent routing results.
    pub routes: RouteCache,
    /// Replies that wait for the journal.
    pub hold: Option<Hold>,
    /// The questions that the current method has asked the node.
    pub asked: Asked,
    /// The negotiated maximum frame size in bytes, including the frame overhead; 0 means unlimited.
    pub frame_max: u32,
    /// The time of the current poll, in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// The client has tried to publish since the current alarm began, so the connection is blocked.
    pub published: bool,
    /// The connection published faster than consumers receive, and should be throttled.
    pub crowded: bool,
    /// Fan-out of the current read: the sum of the destination queues of its messages. Messages
    /// with a single destination are not counted.
    pub places: usize,
    /// The node's uptime at the current poll, in seconds.
    pub uptime_s: u32,
    /// Counter increments, added to the node's counters at the end of the poll.
    pub counts: Counts,
    /// Deliveries taken from the outbox but not yet encoded.
    pub deliveries: Vec<Delivery>,
    /// Numbers of the channels whose statistics changed in this poll.
    pub counted: Vec<u16>,
    /// Confirms that were sent but are not yet in their channel's statistics, as (channel, count,
    /// true for ack or false for nack).
    pub answered: Vec<(u16, u64, bool)>,
    /// Direct replies that another node did not accept and that are not yet in their channel's
    /// statistics, as (channel, whether the reply was returned).
    pub missed: Vec<(u16, bool)>,
    /// The tracing state, if the firehose or a message watch applies to this connection.
    pub tap: Option<Box<Tap>>,
    /// The node's tracing epoch when `tap` was built.
    tap_epoch: u64,
    events: Vec<Event>,
    generation: u32,
}

impl Core {
    /// Creates the shared state of a new connection.
    pub fn new(
        node: Arc<Node>,
        outbox: Arc<Outbox>,
        id: OwnerId,
        session: Principal,
        frame_max: u32,
    ) -> Core {
        let now_ms = node.now_ms();
        let confirms = Confirms::new(node.sharers().clone());
        Core {
            node,
            outbox,
            id,
            session,
            out: Vec::new(),
            batch: Batch::default(),
            confirms,
            routes: RouteCache::default(),
            hold: None,
            asked: Asked::default(),
            frame_max,
            now_ms,
            published: false,
            crowded: false,
            places: 0,
            uptime_s: 0,
            counts: Counts::default(),
            deliveries: Vec::new(),
            counted: Vec::new(),
            answered: Vec::new(),
            missed: Vec::new(),
            tap: None,
            tap_epoch: 0,
            events: Vec::new(),
            generation: 0,
        }
    }

    /// Starts a poll: reads the node's clock and picks up changes to tracing.
    pub fn begin_turn(&mut self) {
        self.now_ms = self.node.now_ms();
        self.uptime_s = self.node.uptime_s();
        if self.node.tracing().epoch() != self.tap_epoch {
            self.look_what_is_traced();
        }
    }

    /// Rebuilds `tap` from the node's tracing settings. Also called when the handshake completes,
    /// because the connection has no name before that.
    #[cold]
    pub fn look_what_is_traced(&mut self) {
        let tracing = self.node.tracing();
        self.tap_epoch = tracing.epoch();
        if let Some(name) = self.node.connections().name_of(self.id) {
            self.tap = tracing.tap(self.session.vhost.as_str(), &name, self.tap.take());
        }
    }

    /// Ends a poll: adds `counts` to the node's counters.
    pub fn end_turn(&mut self) {
        if self.counts != Counts::default() {
            self.node.counters().add(&mut self.counts);
        }
    }

    /// Asks the node a question whose answer may come later. `start` either returns the answer, or
    /// keeps the pending reply and completes it later. It is not called if an earlier run of the
    /// handler has asked the same question.
    ///
    /// # Errors
    /// A fault with [`Fault::waits`] set if the answer has not arrived: the handler must return,
    /// and runs again from its start. 541 INTERNAL_ERROR if no answer will come.
    pub fn ask(
        &mut self,
        question: Question,
        start: impl FnOnce(&Node, &Arc<PendingReply>) -> Option<Answer>,
    ) -> Result<Answer, Fault> {
        let ticket = match self.asked.next(question) {
            Some(ticket) => ticket,
            None => {
                let ticket = PendingReply::new(question, Arc::clone(&self.outbox));
                if let Some(answer) = start(&self.node, &ticket) {
                    ticket.set(answer);
                }
                self.asked.push(Arc::clone(&ticket));
                ticket
            }
        };
        match ticket.take() {
            Some(Answer::Unavailable(text)) => Err(Fault::new(ReplyCode::InternalError, text)),
            Some(answer) => Ok(answer),
            None => Err(Fault::wait()),
        }
    }

    /// Waits until the node's metadata is current. Call this before reading metadata for a client:
    /// a method sent after a `-ok` must see that change, even on a node that was unreachable when
    /// the change was made.
    ///
    /// # Errors
    /// As [`Core::ask`].
    #[inline]
    pub fn await_metadata(&mut self) -> Result<(), Fault> {
        match self.node.mirror() {
            Some(mirror) if !mirror.knows_metadata(self.now_ms) => self.ask_for_metadata(),
            _ => Ok(()),
        }
    }

    #[cold]
    fn ask_for_metadata(&mut self) -> Result<(), Fault> {
        if self.asked.has_looked() {
            // An earlier run of the handler has read the metadata and asked a follow-up question.
            return Ok(());
        }
        // An earlier answer may be stale by now.
        self.asked.clear();
        self.ask(Question::Metadata, |node, ticket| {
            node.mirror()?.await_metadata(ticket)
        })?;
        Ok(())
    }

    /// Waits until every node has applied metadata command `index`, or the latest command if
    /// `index` is `None`.
    ///
    /// Call this before a `-ok` that changes nothing because the metadata is already as the client
    /// wants it. Another client may have made that change a moment ago, and a node that has not
    /// applied it would route the next publish without it.
    ///
    /// # Errors
    /// As [`Core::ask`].
    pub fn await_others(&mut self, index: Option<u64>) -> Result<(), Fault> {
        let Some(mirror) = self.node.mirror() else {
            return Ok(());
        };
        let index = index.unwrap_or_else(|| self.node.latest_command());
        if self.asked.before(Question::Everywhere) || !mirror.proposals().is_everywhere(index) {
            self.ask(Question::Everywhere, |node, ticket| {
                let ticket = Arc::clone(ticket);
                let told = move || ticket.answer(Answer::Ended);
                node.mirror()?.proposals().await_everywhere(index, told);
                None
            })?;
        }
        Ok(())
    }

    /// Returns the connections and channels that a user and a virtual host have open on other
    /// nodes. Call this only if a limit is set, because it may take a round trip.
    ///
    /// # Errors
    /// As [`Core::ask`].
    pub fn in_use_elsewhere(&mut self, user: &str, vhost: &str) -> Result<InUse, Fault> {
        if self.node.mirror().is_none() {
            return Ok(InUse::default());
        }
        let answer = self.ask(Question::InUse, |node, ticket| {
            let ticket = Arc::clone(ticket);
            let told = move |in_use| ticket.answer(Answer::InUse(in_use));
            node.mirror()?.in_use_elsewhere(user, vhost, told);
            None
        })?;
        match answer {
            Answer::InUse(in_use) => Ok(in_use),
            other => Err(Fault::mixed_up(&other)),
        }
    }

    /// Takes all deliveries and events from the outbox.
    pub fn take_outbox(&mut self) {
        if self.deliveries.is_empty() && self.events.is_empty() {
            self.outbox.take(&mut self.deliveries, &mut self.events);
        } else {
            let (mut deliveries, mut events) = (Vec::new(), Vec::new());
            self.outbox.take(&mut deliveries, &mut events);
            self.deliveries.append(&mut deliveries);
            self.events.append(&mut events);
        }
    }

    /// Whether any event taken from the outbox is still unhandled.
    pub fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// Moves the unhandled events to `events`. With `urgent`, moves only those that may overtake
    /// earlier deliveries and replies.
    pub fn take_events(&mut self, events: &mut Vec<Event>, urgent: bool) {
        if urgent {
            events.extend(self.events.extract_if(.., |event| event.is_urgent()));
        } else {
            events.append(&mut self.events);
        }
    }

    /// Drops the cancel notification of a consumer that the client has cancelled itself. It would
    /// otherwise hit the next consumer that gets the same handle.
    pub fn forget_cancelled(&mut self, of: u64) {
        let is_it =
            |event: &Event| matches!(event, Event::ConsumerCancelled { handle } if *handle == of);
        self.events.retain(|event| !is_it(event));
    }

    /// Returns `bytes` of credit to the outbox, and resumes consumers that waited for it.
    pub fn left(&mut self, bytes: usize) {
        if !self.outbox.left(bytes) {
            return;
        }
        while let Some(waiter) = self.outbox.next_waiter() {
            self.node.resume([waiter], self.now_ms);
        }
    }

    /// Takes from the outbox the events that must not wait for the output to drain.
    pub fn take_urgent(&mut self) {
        self.outbox.take_urgent(&mut self.events);
    }

    /// Returns the generation for the next channel that is opened.
    pub fn next_generation(&mut self) -> u32 {
        self.generation = self.generation.wrapping_add(1);
        self.generation
    }

    /// Appends a method frame to the output.
    pub fn send(&mut self, channel: u16, method: impl Into<Method>) {
        encode::put_method(&mut self.out, channel, &method.into());
    }

    /// Appends a method frame to the output once the journal record at `at` is durable. Until then
    /// the connection processes no input.
    pub fn send_durably(&mut self, channel: u16, method: Option<Method>, at: Option<Location>) {
        let waits = at.filter(|at| *at >= self.node.durable());
        match (waits, method) {
            (None, None) => {}
            (None, Some(method)) => encode::put_method(&mut self.out, channel, &method),
            (Some(at), method) => {
                let mut reply = Vec::new();
                if let Some(method) = method {
                    encode::put_method(&mut reply, channel, &method);
                }
                match &mut self.hold {
                    // Several replies in one poll wait for the latest of their records.
                    Some(hold) => {
                        hold.at = hold.at.max(at);
                        hold.reply.extend_from_slice(&reply);
                    }
                    None => self.hold = Some(Hold { at, reply }),
                }
            }
        }
    }

    /// Adds a routed message to the batch. `mark` is the channel and tag of a publish in confirm
    /// mode.
    #[inline]
    pub fn enqueue(
        &mut self,
        queues: &[Arc<QueueInfo>],
        message: &leveret_queue::NewMessage<'_>,
        mark: Option<(u16, u64)>,
    ) {
        if let [queue] = queues {
            let journal = message.persistent && queue.durable;
            self.enqueue_in(queue.group, &[queue.id.0], message, journal, mark);
        } else {
            self.enqueue_many(queues, message, mark);
        }
    }

    #[inline]
    fn enqueue_in(
        &mut self,
        group: GroupId,
        queues: &[u64],
        message: &leveret_queue::NewMessage<'_>,
        journal: bool,
        mark: Option<(u16, u64)>,
    ) {
        let batch = self.batch.group(group);
        if batch
            .entry
            .as_ref()
            .is_some_and(|e| e.len() >= ENTRY_BYTES_MAX || !e.has_slots(queues.len()))
        {
            self.submit_group(group);
        }
        let batch = self.batch.group(group);
        let gauge = self.node.bodies().gauge();
        let op = batch.entry(gauge).enqueue(queues, message, journal);
        if let Some((channel, tag)) = mark {
            batch.marks.push(Mark { op, channel, tag });
        }
    }

    /// Adds a message for several queues: one operation for each group that owns any of them.
    fn enqueue_many(
        &mut self,
        queues: &[Arc<QueueInfo>],
        message: &leveret_queue::NewMessage<'_>,
        mark: Option<(u16, u64)>,
    ) {
        /// Maximum number of queues in one enqueue operation.
        const QUEUES_MAX: usize = 0x4000;
        self.places += queues.len();
        let mut groups: Vec<GroupId> = queues.iter().map(|q| q.group).collect();
        groups.sort_unstable();
        groups.dedup();
        for group in groups {
            let mine = || queues.iter().filter(|q| q.group == group);
            let journal = message.persistent && mine().any(|q| q.durable);
            let ids: Vec<u64> = mine().map(|q| q.id.0).collect();
            for ids in ids.chunks(QUEUES_MAX) {
                self.enqueue_in(group, ids, message, journal, mark);
            }
        }
    }

    /// Submits a group's full entry ahead of the rest of the batch.
    fn submit_group(&mut self, group: GroupId) {
        let batch = self.batch.group(group);
        let entry = batch.entry.take();
        let marks = std::mem::take(&mut batch.marks);
        let sync = !self.batch.confirms.is_empty();
        let bytes = entry.as_ref().map_or(0, EntryBuilder::len);
        if let Some(session) = self.node.session(group) {
            let refused = Refused::default();
            let is_awaited = entry.as_ref().is_some_and(|e| are_awaited(e, &marks));
            let who: Option<Arc<dyn Notify>> = Some(self.outbox.clone());
            let number = session.submit_as(entry, &[], who, Some(&refused), is_awaited);
            let marks = marks.into();
            return self.in_session(
                InSession {
                    group,
                    number,
                    marks,
                    refused,
                },
                bytes,
            );
        }
        match self.node.submit(group, entry, &[], sync, self.now_ms) {
            Ok(submitted) => {
                self.refused(&submitted.refused, &marks);
                self.crowded |= submitted.crowded;
                // Its confirms go with the rest of the batch, which has a later place; without a record there is none to wait for.
                if let Some(at) = submitted.location {
                    self.batch.note(at, bytes);
                }
            }
            Err(_) => self.batch.failed = true,
        }
    }

    /// Remembers what a session has taken of the batch.
    fn in_session(&mut self, part: InSession, bytes: usize) {
        if part.number > 0 {
            self.batch.bytes += bytes;
            self.batch.sessions.push(part);
        }
    }

    fn refused(&mut self, ops: &[u32], marks: &[Mark]) {
        for op in ops {
            if let Ok(at) = marks.binary_search_by_key(op, |m| m.op)
                && let Some(mark) = marks.get(at)
            {
                self.batch.nacks.push((mark.channel, mark.tag));
            }
        }
    }

    /// Submits the batch. Called at the end of a read, and before any method that must see its
    /// effects.
    pub fn flush(&mut self, generation_of: impl Fn(u16) -> u32) {
        if self.batch.is_empty() {
            return;
        }
        let sync = !self.batch.confirms.is_empty();
        let mut touched = std::mem::take(&mut self.batch.touched);
        if touched.len() > 1 {
            // Submit groups without messages first. A confirm also waits for the acknowledgements
            // in its batch, and this order shortens that wait.
            touched.sort_by_key(|group| self.batch.submitting(*group).entry.is_some());
        }
        for group in touched.drain(..) {
            let (entry, marks, settles, bytes) = {
                let batch = self.batch.submitting(group);
                let entry = batch.entry.take();
                let bytes = entry.as_ref().map_or(0, EntryBuilder::len);
                if bytes > 0 {
                    batch.taken(bytes);
                }
                (
                    entry,
                    std::mem::take(&mut batch.marks),
                    std::mem::take(&mut batch.settles),
                    bytes,
                )
            };
            if entry.is_none() && settles.is_empty() {
                continue;
            }
            if let Some(session) = self.node.session(group) {
                let refused = Refused::default();
                // For settles alone a confirm of another group's message may wait.
                let is_awaited = entry.as_ref().map_or(sync, |e| are_awaited(e, &marks));
                let who: Option<Arc<dyn Notify>> = Some(self.outbox.clone());
                let number = session.submit_as(entry, &settles, who, Some(&refused), is_awaited);
                let marks = marks.into();
                self.in_session(
                    InSession {
                        group,
                        number,
                        marks,
                        refused,
                    },
                    bytes,
                );
                self.batch.give_back(group, Vec::new(), settles);
                continue;
            }
            match self.node.submit(group, entry, &settles, sync, self.now_ms) {
                Ok(submitted) => {
                    self.refused(&submitted.refused, &marks);
                    self.crowded |= submitted.crowded;
                    self.batch.settled = self.batch.settled.max(submitted.settled);
                    if let Some(at) = submitted.location {
                        self.batch.note(at, bytes);
                    }
                }
                Err(_) => self.batch.failed = true,
            }
            self.batch.give_back(group, marks, settles);
        }
        self.batch.touched = touched;
        self.confirm_batch(generation_of);
    }

    /// Queues the confirms of the submitted batch.
    fn confirm_batch(&mut self, generation_of: impl Fn(u16) -> u32) {
        let settled = self.batch.settled.take();
        let mut at = self.batch.at.take();
        if at.is_some() && settled > at && !self.batch.confirms.is_empty() {
            // A later publish on the channel of an acknowledgement confirms that too; nobody has asked for its sync so far.
            at = settled;
            self.node.store().journal().request_sync();
        }
        let mut bytes = std::mem::take(&mut self.batch.bytes);
        let sessions = std::mem::take(&mut self.batch.sessions);
        if self.batch.failed {
            // The journal is poisoned: nothing of this is safe, so nothing is confirmed. The node is about to stop.
            self.batch.failed = false;
            self.batch.confirms.clear();
            self.batch.nacks.clear();
            self.batch.replies.clear();
            return;
        }
        let mut replies = std::mem::take(&mut self.batch.replies);
        let mut nacks = std::mem::take(&mut self.batch.nacks);
        nacks.sort_unstable();
        nacks.dedup();
        let mut confirms = std::mem::take(&mut self.batch.confirms);
        for confirmed in confirms.drain(..) {
            let mine = nacks
                .iter()
                .filter(|(c, _)| *c == confirmed.channel)
                .map(|(_, t)| *t);
            self.confirms.push(Pending {
                at: at.unwrap_or(Location::ZERO),
                // Each channel finds its own tags in the marks.
                sessions: sessions.clone(),
                replies: replies
                    .extract_if(.., |r| r.channel == confirmed.channel)
                    .collect(),
                channel: confirmed.channel,
                generation: generation_of(confirmed.channel),
                first: confirmed.first,
                tag: confirmed.tag,
                nacks: mine.collect(),
                bytes: std::mem::take(&mut bytes),
            });
        }
        self.batch.confirms = confirms;
        if bytes > 0 && !sessions.is_empty() {
            // Nobody waits for a confirm, but what is not committed counts against the connection.
            self.confirms.push(Pending {
                at: at.unwrap_or(Location::ZERO),
                sessions,
                replies: Vec::new(),
                channel: 0,
                generation: u32::MAX,
                first: 0,
                tag: 0,
                nacks: Vec::new(),
                bytes,
            });
            return;
        }
        if bytes > 0
            && let Some(at) = at
            && self.node.store().journal().pending_bytes() >= PACE_BYTES
        {
            // A publisher that waits for no confirm is held to the disk's pace all the same.
            self.node.store().journal().request_sync();
            self.confirms.push(Pending {
                at,
                sessions: Vec::new(),
                replies: Vec::new(),
                channel: 0,
                generation: u32::MAX,
                first: 0,
                tag: 0,
                nacks: Vec::new(),
                bytes,
            });
        }
    }

    /// Encodes the confirms of all publishes that have become durable or committed, and returns how
    /// many were acked. `generation_of` returns the generation of an open channel.
    pub fn send_confirms(&mut self, generation_of: impl Fn(u16) -> u32) -> u64 {
        if self.confirms.is_empty() {
            return 0;
        }
        let durable = self.node.durable();
        let mut confirmed = 0;
        // Consecutive batches of one channel share one ack: (channel, first tag, last tag).
        let mut open: Option<(u16, u64, u64)> = None;
        let node = Arc::clone(&self.node);
        let committed = |group| node.session(group).map_or(u64::MAX, |s| s.committed());
        while let Some(mut pending) = self.confirms.pop(durable, committed) {
            let channel = pending.channel;
            if generation_of(channel) != pending.generation {
                continue;
            }
            if !pending.sessions.is_empty() {
                pending.nacks = refused_in(&pending);
            }
            if !pending.replies.is_empty() {
                self.settle_replies(&mut pending);
            }
            confirmed += self.count_answers(&pending);
            let mut first = match open.take() {
                Some((c, first, _)) if c == channel => first,
                Some((c, first, last)) => {
                    encode::put_ack(&mut self.out, c, last, last > first);
                    pending.first
                }
                None => pending.first,
            };
            let mut nacks = pending.nacks.iter().copied().peekable();
            while let Some(tag) = nacks.next() {
                if tag > first {
                    encode::put_ack(&mut self.out, channel, tag - 1, tag - 1 > first);
                }
                first = tag + 1;
                if nacks.peek() != Some(&first) {
                    // All earlier tags are settled. RabbitMQ then sets `multiple`, even for a
                    // single tag.
                    encode::put_nack(&mut self.out, channel, tag, true);
                }
            }
            if first <= pending.tag {
                open = Some((channel, first, pending.tag));
            }
        }
        if let Some((channel, first, last)) = open {
            encode::put_ack(&mut self.out, channel, last, last > first);
        }
        confirmed
    }

    /// Records the acks and nacks of `pending` for the channel's statistics, and returns the number
    /// of acks.
    fn count_answers(&mut self, pending: &Pending) -> u64 {
        let mut count = |count: u64, ok: bool| match self.answered.last_mut() {
            Some((last, sum, was_ok)) if (*last, *was_ok) == (pending.channel, ok) => *sum += count,
            _ => self.answered.push((pending.channel, count, ok)),
        };
        let (mut next, mut confirmed) = (pending.first, 0);
        let end = pending.tag + 1;
        for nack in pending.nacks.iter().copied().chain([end]) {
            let acks = nack.saturating_sub(next);
            if acks > 0 {
                count(acks, true);
                confirmed += acks;
            }
            if nack < end {
                count(1, false);
            }
            next = nack + 1;
        }
        confirmed
    }
}

/// Whether every message of the entry waits for a confirm.
fn are_awaited(entry: &EntryBuilder, marks: &[Mark]) -> bool {
    entry.ops() as usize == marks.len()
}

/// Returns, in ascending order, the tags of the channel that were rejected at submission or at
/// commit.
fn refused_in(pending: &Pending) -> Vec<u64> {
    let mut tags = pending.nacks.clone();
    for part in &pending.sessions {
        for op in part.refused.lock().iter() {
            let at = part.marks.binary_search_by_key(op, |m| m.op);
            let mark = at.ok().and_then(|at| part.marks.get(at));
            tags.extend(mark.filter(|m| m.channel == pending.channel).map(|m| m.tag));
        }
    }
    tags.sort_unstable();
    tags.dedup();
    tags
}
