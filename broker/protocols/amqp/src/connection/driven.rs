//! Presents a [`Connection`] to the task that owns its socket.

use std::io::IoSlice;

use leveret_node::session::{ClientSession, Flow, Heartbeats, Lifecycle, ProtocolConnection};
use leveret_protocol::encode::put_heartbeat;

use super::{Connection, Phase, Reading};

/// Implements methods by the inherent ones of the same name.
macro_rules! inherent {
    ($(fn $name:ident(self: $this:ty $(, $arg:ident: $kind:ty)*) $(-> $result:ty)?;)*) => {$(
        #[inline]
        fn $name(self: $this $(, $arg: $kind)*) $(-> $result)? {
            Connection::$name(self $(, $arg)*)
        }
    )*};
}

impl ProtocolConnection for Connection {
    inherent! {
        fn input(self: &mut Self, bytes: &[u8]) -> usize;
        fn take_input_deferred(self: &mut Self) -> bool;
        fn poll(self: &mut Self);
        fn poll_unwoken(self: &mut Self);
        fn reading(self: &Self) -> Reading;
        fn flow(self: &Self) -> Flow;
        fn is_blocked_and_idle(self: &Self) -> bool;
        fn has_confirmed_rpc(self: &Self) -> bool;
        fn mark_lost_deliveries(self: &mut Self);
        fn has_output(self: &Self) -> bool;
        fn advance_output(self: &mut Self, count: usize);
        fn discard_output(self: &mut Self);
        fn account(self: &mut Self, input_bytes: usize);
        fn abort(self: &mut Self, why: &str);
        fn release(self: &mut Self);
    }

    #[inline]
    fn client(&self) -> &ClientSession {
        &self.core.client
    }

    #[inline]
    fn client_mut(&mut self) -> &mut ClientSession {
        &mut self.core.client
    }

    #[inline]
    fn frame_size(&self, partial: &[u8]) -> Option<usize> {
        leveret_protocol::frame::frame_size(partial)
    }

    #[inline]
    fn lifecycle(&self) -> Lifecycle {
        match self.phase {
            Phase::Header | Phase::Start | Phase::Tune | Phase::Open => Lifecycle::Handshake,
            Phase::Running if self.core.client.is_open() => Lifecycle::Open,
            Phase::Running => Lifecycle::Finishing,
            Phase::Closing => Lifecycle::Closing,
            Phase::Closed => Lifecycle::Closed,
        }
    }

    #[inline]
    fn output_slices<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        Connection::output_slices(self, slices)
    }

    fn heartbeats(&self) -> Heartbeats {
        let send_ms = u64::from(self.heartbeat_s) * 1000;
        Heartbeats {
            send_ms,
            timeout_ms: send_ms * 2,
        }
    }

    fn send_heartbeat(&mut self) {
        put_heartbeat(self.output());
    }

    fn tick(&mut self) -> bool {
        if self.finish_close_without_quorum() {
            return true;
        }
        Connection::tick(self);
        self.free_buffers();
        self.has_output()
    }
}
