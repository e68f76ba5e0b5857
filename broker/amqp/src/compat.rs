//! Method names of 0.1.0, kept for programs that were written against it.

use leveret_node::pending_reply::Answer;
use leveret_node::traffic::channel::Flow;
use leveret_queue::QueueId;

use crate::channel::Channel;
use crate::connection::{Connection, Core, Fault};

#[doc(hidden)]
impl Core {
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
impl Fault {
    #[deprecated(note = "renamed to `unexpected_answer`")]
    pub fn mixed_up(answer: &Answer) -> Fault {
        Self::unexpected_answer(answer)
    }
}

#[doc(hidden)]
impl Connection {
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
        timeout_of: impl FnOnce(QueueId) -> Option<u64>,
    ) -> Option<(u64, u64)> {
        self.timed_out_delivery(now_s, timeout_of)
    }
}
