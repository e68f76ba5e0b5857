//! The interface between the [driver](super) and the task that owns a socket.

use std::io::IoSlice;

use leveret_stats::Flow;

use crate::session::ClientSession;

/// Whether the server's task should read from the socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reading {
    /// Read the socket.
    Yes,
    /// Backpressure: the connection waits for output to drain, a commit, an answer or the end of an
    /// alarm.
    No,
    /// The connection has ended: write the remaining output and close the socket.
    Over,
}

/// The part of its life that a connection is in. Each has its own timeout.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Lifecycle {
    /// The client has not logged in. The handshake timeout runs.
    #[default]
    Handshake,
    /// The connection serves its client.
    Open,
    /// The broker has announced the end, and waits three seconds for the client's answer.
    Closing,
    /// The connection waits for the node before it ends, and ticks every second.
    Finishing,
    /// The connection has ended. Output may remain to be written.
    Closed,
}

/// The negotiated heartbeats. Zero turns a direction off.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Heartbeats {
    /// The longest time for which the broker may write nothing.
    pub send_ms: u64,
    /// The time without input after which the connection is aborted.
    pub timeout_ms: u64,
}

/// A client connection in any protocol, as a state machine from bytes to bytes. The
/// [driver](super) implements this for each protocol.
///
/// In each iteration the task calls `input` if bytes arrived, then `poll`, and writes the output.
/// It sleeps until the socket or the session's outbox wakes it.
pub trait ProtocolConnection: Send {
    /// The connection's session.
    fn client(&self) -> &ClientSession;

    /// The same, to change it.
    fn client_mut(&mut self) -> &mut ClientSession;

    /// Handles bytes while [`Reading::Yes`] holds, and returns how many it consumed. The task keeps
    /// the rest and passes it again, so the protocol must refuse a frame above its limit.
    fn input(&mut self, bytes: &[u8]) -> usize;

    /// Looks for an ack behind a blocked publish, and returns whether the task should read further
    /// input for that. `unparsed` is all input that is not consumed yet. Afterwards,
    /// [`Reading::Yes`] may hold again.
    fn read_ahead(&mut self, unparsed: &[u8]) -> bool;

    /// Lets the input that a blocked client has left behind pass the alarm, within a bound.
    /// `unparsed` is all of it. Returns the length of the part that the task must still pass to
    /// `input`, and logs the publishes in the rest. The connection encodes no further deliveries.
    fn admit_rest(&mut self, unparsed: &[u8]) -> usize;

    /// Counts and logs the publishes in the input of a connection that has ended while it was
    /// blocked.
    fn drop_rest(&mut self, unparsed: &[u8]);

    /// Whether `input` left a complete frame unconsumed. The task then passes it again as soon as
    /// [`Reading::Yes`] holds, without waiting for new bytes. Clears the flag.
    fn take_input_deferred(&mut self) -> bool;

    /// The whole size of the frame with which `partial` starts, if its header gives it. The task
    /// collects a large frame in place.
    fn frame_size(&self, partial: &[u8]) -> Option<usize>;

    /// Handles deliveries, events, answers and commits.
    fn poll(&mut self);

    /// Does the work of `poll` if the outbox has not woken the connection since the last one.
    fn poll_unwoken(&mut self);

    /// Whether the socket should be read. It is [`Reading::Over`] exactly when the connection is
    /// [`Lifecycle::Closed`].
    fn reading(&self) -> Reading;

    /// The connection's state.
    fn lifecycle(&self) -> Lifecycle;

    /// The flow-control state. [`Flow::Blocked`] means that an alarm keeps the input unread, or has
    /// withdrawn the credit of a publisher.
    fn flow(&self) -> Flow;

    /// Whether an alarm blocks the connection while it holds nothing that others wait for. Missed
    /// heartbeats do not end such a connection.
    fn is_blocked_and_idle(&self) -> bool;

    /// Whether the connection must know if its client has already hung up before it handles the
    /// handshake. The task then reads the socket until it is empty before it passes any input.
    fn watches_for_hang_up(&self) -> bool;

    /// Tells a connection that [watches](Self::watches_for_hang_up) that its client has closed the
    /// socket, and how many bytes `input` has yet to consume. The task may repeat the call.
    fn note_hang_up(&mut self, unread_bytes: usize);

    /// Whether the last input published a request or a reply, and confirmed it.
    fn has_confirmed_rpc(&self) -> bool;

    /// Marks unwritten deliveries as redelivered if the node has lost its hold on them. The task
    /// calls this directly before each write.
    fn mark_lost_deliveries(&mut self);

    /// Whether any output waits to be written.
    fn has_output(&self) -> bool;

    /// Fills `slices` with the next unwritten bytes, and returns how many it filled.
    fn output_slices<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize;

    /// Records that the socket took `count` bytes.
    fn advance_output(&mut self, count: usize);

    /// Drops the unwritten output, because the peer is gone.
    fn discard_output(&mut self);

    /// The negotiated heartbeats.
    fn heartbeats(&self) -> Heartbeats;

    /// Adds a heartbeat to the output, which is empty.
    fn send_heartbeat(&mut self);

    /// Checks timeouts and frees empty buffers. After the handshake, the task calls this at least
    /// every 30 seconds, and polls afterwards if it returns `true`.
    fn tick(&mut self) -> bool;

    /// Updates the connection's part of the memory breakdown before the task sleeps. `input_bytes`
    /// is the capacity of the task's own buffer.
    fn account(&mut self, input_bytes: usize);

    /// Closes the connection with a last frame for a client that has missed its heartbeats. Returns
    /// `false` if the protocol has none, and the connection is to be aborted.
    fn close_for_timeout(&mut self, why: &str) -> bool;

    /// Ends the connection because its client is gone or has timed out. A connection with work
    /// left, such as a will, becomes [`Lifecycle::Finishing`]: the task then polls it for up to
    /// 30 seconds until it is closed, and discards its output.
    fn abort(&mut self, why: &str);

    /// Releases the session. The task calls this last, also when it is cancelled.
    fn release(&mut self);
}
