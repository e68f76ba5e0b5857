//! Items of earlier releases, kept for programs that were written against them.

use std::io::IoSlice;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use leveret_node::auth::Principal;
use leveret_node::outbox::{ChannelReport, Event, Outbox};
use leveret_node::pending_reply::{Answer, PendingReply, Question};
use leveret_node::session::{
    ClientSession, Content, Delivery, Lifecycle, Message, NewMessage, ProtocolConnection, Reading,
    SessionChannel, driver,
};
use leveret_node::traffic::channel::Flow;
use leveret_node::{InUse, Node};
use leveret_topology::{OwnerId, QueueInfo};

use crate::channel::Channel;
use crate::connection::{Connection, Core, Fault, Phase};

/// Keeps methods that moved to the field `$part`.
macro_rules! forward {
    ($part:ident, $this:ty; $(fn $name:ident($($arg:ident: $type:ty),*) $(-> $result:ty)?;)*) => {
        $(pub fn $name(self: $this, $($arg: $type),*) $(-> $result)? {
            self.$part.$name($($arg),*)
        })*
    };
}

/// Keeps methods that the driver implements. `#[inline]` compiles one only where it is called.
macro_rules! driven {
    ($this:ty; $(fn $name:ident($($arg:ident: $type:ty),*) $(-> $result:ty)?;)*) => {
        $(#[inline] pub fn $name(self: $this, $($arg: $type),*) $(-> $result)? {
            ProtocolConnection::$name(self, $($arg),*)
        })*
    };
}

/// Keeps the fields that moved to the session.
impl Deref for Core {
    type Target = ClientSession;

    fn deref(&self) -> &ClientSession {
        &self.client
    }
}

impl DerefMut for Core {
    fn deref_mut(&mut self) -> &mut ClientSession {
        &mut self.client
    }
}

#[doc(hidden)]
pub fn put_return(core: &mut Core, channel: u16, content: Content<'_>) {
    let (client, mut frames) = core.split();
    client.return_message(channel, content, &mut frames);
}

#[doc(hidden)]
impl Core {
    forward! { client, &Self; fn has_events() -> bool; }
    forward! { client, &mut Self;
        fn await_metadata() -> Result<(), Fault>;
        fn await_propagation(index: Option<u64>) -> Result<(), Fault>;
        fn begin_poll();
        fn enqueue(queues: &[Arc<QueueInfo>], message: &NewMessage<'_>, mark: Option<(u16, u64)>);
        fn flush(generation_of: impl Fn(u16) -> u32);
        fn forget_cancelled(of: u64);
        fn in_use_elsewhere(user: &str, vhost: &str) -> Result<InUse, Fault>;
        fn next_generation() -> u32;
        fn refresh_tap();
        fn return_credit(bytes: usize);
        fn send_reply(home: u64, token: &str, reply: Message, confirm: (u16, u64), mandatory: bool);
        fn take_events(events: &mut Vec<Event>, urgent: bool);
        fn take_outbox();
        fn take_urgent();
    }

    pub fn new(
        node: Arc<Node>,
        outbox: Arc<Outbox>,
        id: OwnerId,
        session: Principal,
        frame_max: u32,
    ) -> Core {
        let client = ClientSession::with_principal(node.sessions(), outbox, id, session);
        Core::of(node, client, frame_max)
    }

    pub fn ask(
        &mut self,
        question: Question,
        start: impl FnOnce(&Node, &Arc<PendingReply>) -> Option<Answer>,
    ) -> Result<Answer, Fault> {
        self.client
            .ask(question, |_, reply| start(&self.node, reply))
    }

    pub fn end_poll(&mut self) {
        self.node.base().counters().add(&mut self.client.counts);
    }

    pub fn send_confirms(&mut self, generation_of: impl Fn(u16) -> u32) -> u64 {
        let (client, mut frames) = self.split();
        client.encode_confirms(generation_of, &mut frames)
    }

    #[deprecated(note = "renamed to `begin_poll`")]
    pub fn begin_turn(&mut self) {
        self.begin_poll();
    }

    #[deprecated(note = "renamed to `end_poll`")]
    pub fn end_turn(&mut self) {
        self.end_poll();
    }

    #[deprecated(note = "renamed to `refresh_tap`")]
    pub fn look_what_is_traced(&mut self) {
        self.refresh_tap();
    }

    #[deprecated(note = "renamed to `await_propagation`")]
    pub fn await_others(&mut self, index: Option<u64>) -> Result<(), Fault> {
        self.await_propagation(index)
    }

    #[deprecated(note = "renamed to `return_credit`")]
    pub fn left(&mut self, bytes: usize) {
        self.return_credit(bytes);
    }
}

#[doc(hidden)]
impl Connection {
    driven! { &Self;
        fn has_confirmed_rpc() -> bool;
        fn has_output() -> bool;
        fn is_blocked_and_idle() -> bool;
        fn reading() -> Reading;
    }
    driven! { &mut Self;
        fn abort(why: &str);
        fn account(input_bytes: usize);
        fn advance_output(count: usize);
        fn discard_output();
        fn input(bytes: &[u8]) -> usize;
        fn mark_lost_deliveries();
        fn poll();
        fn poll_unwoken();
        fn take_input_deferred() -> bool;
    }
    forward! { core, &Self; fn outbox() -> &Arc<Outbox>; fn polled_ms() -> u64; }
    forward! { core, &mut Self; fn take_congested() -> bool; }

    /// The bytes to write, with copies of large bodies. The caller removes those that it has written.
    pub fn output(&mut self) -> &mut Vec<u8> {
        self.core.progress.flatten(&mut self.core.out);
        &mut self.core.out
    }

    pub fn output_slices<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        ProtocolConnection::output_slices(self, slices)
    }

    pub fn tick(&mut self) {
        ProtocolConnection::tick(self);
    }

    pub fn free_buffers(&mut self) {
        driver::free_buffers(self);
    }

    pub fn is_closed(&self) -> bool {
        self.phase == Phase::Closed
    }

    pub fn is_closing(&self) -> bool {
        self.phase == Phase::Closing
    }

    pub fn is_closing_by_client(&self) -> bool {
        self.lifecycle() == Lifecycle::Finishing
    }

    pub fn is_blocked(&self) -> bool {
        self.core.published && self.phase == Phase::Running
    }

    pub fn finish_close_without_quorum(&mut self) -> bool {
        let gives_up = self.is_closing_by_client() && !self.core.has_quorum();
        if gives_up {
            self.finish_close();
        }
        gives_up
    }

    pub fn set_traffic(&self, received: (u64, u64), sent: (u64, u64)) {
        if let Some(info) = self.core.info() {
            (info.traffic).set(received, sent, self.flow(), self.polled_ms());
        }
    }

    pub fn set_hung_up(&self) {
        if let Some(info) = self.core.info() {
            info.hung_up.store(true, Ordering::Relaxed);
        }
    }

    #[deprecated(note = "renamed to `poll`")]
    pub fn turn(&mut self) {
        self.poll();
    }

    #[deprecated(note = "renamed to `take_input_deferred`")]
    pub fn take_waited(&mut self) -> bool {
        self.take_input_deferred()
    }

    #[deprecated(note = "renamed to `take_congested`")]
    pub fn take_crowded(&mut self) -> bool {
        self.take_congested()
    }

    #[deprecated(note = "renamed to `is_blocked_and_idle`")]
    pub fn only_waits(&self) -> bool {
        self.is_blocked_and_idle()
    }

    #[deprecated(note = "renamed to `is_closing_by_client`")]
    pub fn is_leaving(&self) -> bool {
        self.is_closing_by_client()
    }

    #[deprecated(note = "renamed to `finish_close_without_quorum`")]
    pub fn leave_minority(&mut self) -> bool {
        self.finish_close_without_quorum()
    }

    #[deprecated(note = "renamed to `abort`")]
    pub fn lost(&mut self, why: &str) {
        self.abort(why);
    }
}

#[doc(hidden)]
impl Channel {
    forward! { state, &mut Self; fn stats_mut() -> &mut Flow; }
    forward! { state, &Self;
        fn has_consumers_or_unacked() -> bool;
        fn report(unconfirmed: u64) -> ChannelReport;
        fn stats() -> &Flow;
        fn timed_out_delivery(now_s: u32, of: impl FnOnce(u64) -> Option<u64>) -> Option<(u64, u64)>;
    }

    pub fn new(number: u16, generation: u32) -> Channel {
        Channel::of(SessionChannel::new(number, generation))
    }

    pub fn split_handle(handle: u64) -> (u16, u16, u32) {
        SessionChannel::split_handle(handle)
    }

    pub fn pause_consumers(&mut self, core: &mut Core) {
        self.state.pause_consumers(&core.client);
    }

    pub fn deliver(&mut self, core: &mut Core, index: u32, delivery: &Delivery) {
        let (client, mut frames) = core.split();
        self.state.deliver(client, index, delivery, &mut frames);
    }

    pub fn deliver_any(&mut self, core: &mut Core, index: u32, delivery: &Delivery) {
        self.deliver(core, index, delivery);
    }

    pub fn deliver_reply(&mut self, core: &mut Core, delivery: &Delivery) {
        let (client, mut frames) = core.split();
        self.state.deliver_reply(client, delivery, &mut frames);
    }

    #[deprecated(note = "renamed to `stats`")]
    pub fn numbers(&self) -> &Flow {
        self.stats()
    }

    #[deprecated(note = "renamed to `stats_mut`")]
    pub fn numbers_mut(&mut self) -> &mut Flow {
        self.stats_mut()
    }

    #[deprecated(note = "renamed to `has_consumers_or_unacked`")]
    pub fn holds_any(&self) -> bool {
        self.has_consumers_or_unacked()
    }

    #[deprecated(note = "renamed to `pause_consumers`")]
    pub fn release_consumers(&mut self, core: &mut Core) {
        self.pause_consumers(core);
    }

    #[deprecated(note = "renamed to `cancel_by_broker`")]
    pub fn consumer_lost(&mut self, core: &mut Core, index: u32) {
        self.cancel_by_broker(core, index);
    }

    #[deprecated(note = "renamed to `timed_out_delivery`")]
    pub fn overdue(
        &self,
        now_s: u32,
        timeout_of: impl FnOnce(u64) -> Option<u64>,
    ) -> Option<(u64, u64)> {
        self.timed_out_delivery(now_s, timeout_of)
    }
}
