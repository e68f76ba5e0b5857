//! The part of a connection that differs between protocols.

use std::borrow::BorrowMut;

use leveret_bytes::Location;

use crate::session::{
    Channels, ClientSession, Encoder, Fault, Heartbeats, Lifecycle, SessionChannel, WriteProgress,
};

/// A protocol parses, resumes and encodes. The [driver](super) decides when.
///
/// The driver is compiled in the crate of the connection's task. Mark `parts`, `split`, `output`
/// and `status` for inlining, because it calls them for each frame.
pub trait ClientProtocol: Send {
    /// A [`SessionChannel`], with the protocol's own state of that channel.
    type Channel: BorrowMut<SessionChannel>;

    /// Whether input can leave work for `resume` or `after_deliveries` that does not stop the input.
    /// Without such work, the driver skips the poll after an input if nothing has woken it.
    const POLLS_AFTER_INPUT: bool = true;

    /// Lends the session, the channels and the output.
    fn parts(&self) -> (&ClientSession, &Channels<Self::Channel>, OutputRef<'_>);

    /// Lends the session and the channels, and the encoder of what they send.
    fn split(
        &mut self,
    ) -> (
        &mut ClientSession,
        &mut Channels<Self::Channel>,
        impl Encoder,
    );

    /// Lends the output to be written.
    fn output(&mut self) -> (&mut Vec<u8>, &mut WriteProgress);

    /// The protocol's state.
    fn status(&self) -> Status;

    /// Handles the frame with which `bytes` start. They are not empty.
    fn parse(&mut self, bytes: &[u8]) -> Parsed;

    /// Continues the work that has waited for an answer, a confirm or the journal. Returns whether
    /// deliveries may be encoded now.
    fn resume(&mut self) -> bool;

    /// Reacts to something that no frame has caused.
    fn notify(&mut self, notice: Notice);

    /// See [`mark_lost_deliveries`](crate::session::ProtocolConnection::mark_lost_deliveries).
    fn mark_redeliveries(&mut self);

    /// Releases the session, and closes the connection without a further frame.
    fn terminate(&mut self);

    /// See [`frame_size`](crate::session::ProtocolConnection::frame_size).
    fn announced_size(&self, _partial: &[u8]) -> Option<usize> {
        None
    }

    /// Passes over input that follows a blocked publish, without handling it. Returns the size of the
    /// frame or part with which `bytes` start, and its kind. A settlement must not be larger than
    /// `bytes`. Returns `None` if it needs more bytes.
    ///
    /// `bytes` follow the part of the previous call, or are the blocked input itself if `is_first`.
    fn skim(&mut self, bytes: &[u8], is_first: bool) -> Option<(usize, Skimmed)>;

    /// Adds to the batch what the protocol has collected from one read.
    fn after_input(&mut self) {}

    /// Does the work that the deliveries and confirms of a poll have caused.
    fn after_deliveries(&mut self) {}

    /// How the protocol expresses `consumer-timeout-action` for the consumer with this tag: `cancel`
    /// if `cancels`, or else `requeue`.
    fn timeout_reaction(&self, cancels: bool, _consumer_tag: &[u8]) -> Reaction {
        if cancels {
            Reaction::Cancel
        } else {
            Reaction::Requeue
        }
    }

    /// Whether a delivery with one of these ascending tags still waits for the client's window,
    /// wholly or in part.
    fn has_unsent(&self, _channel: u16, _tags: &[u64]) -> bool {
        false
    }

    /// Updates the protocol's state for late deliveries that are about to be requeued. Their tags
    /// ascend. The channel ignores a later settlement of them.
    fn forget_late(&mut self, _channel: u16, _tags: &[u64], _reaction: Reaction) {}

    /// Adds the protocol's own state to the notes of its channels, before they report.
    fn before_report(&self) {}

    /// The memory of the protocol's own buffers, without the output.
    fn own_bytes(&self) -> usize {
        0
    }

    /// Whether the protocol has answered the current alarm by withdrawing a publisher's credit.
    fn withholds_credit(&self) -> bool {
        false
    }
}

/// Implements `Channel`, `parts`, `split` and `output` of a [`ClientProtocol`] whose channels have no
/// state of their own. The arguments name the fields of the session, the channels and the output,
/// which is a field of the encoder: `lend_parts!(client, channels, writer.output);`.
#[macro_export]
macro_rules! lend_parts {
    ($client:ident, $channels:ident, $encoder:ident.$output:ident) => {
        type Channel = $crate::session::SessionChannel;

        #[inline]
        fn parts(
            &self,
        ) -> (
            &$crate::session::ClientSession,
            &$crate::session::Channels<Self::Channel>,
            $crate::session::driver::OutputRef<'_>,
        ) {
            (
                &self.$client,
                &self.$channels,
                self.$encoder.$output.parts(),
            )
        }

        #[inline]
        fn split(
            &mut self,
        ) -> (
            &mut $crate::session::ClientSession,
            &mut $crate::session::Channels<Self::Channel>,
            impl $crate::session::Encoder,
        ) {
            (&mut self.$client, &mut self.$channels, &mut self.$encoder)
        }

        #[inline]
        fn output(&mut self) -> (&mut Vec<u8>, &mut $crate::session::WriteProgress) {
            self.$encoder.$output.parts_mut()
        }
    };
}

/// What happens to a consumer that has exceeded its timeout. Its late deliveries are requeued.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reaction {
    /// Its channel is closed with [`Notice::ChannelFailed`].
    Close,
    /// It is cancelled with [`Notice::ConsumerFailed`].
    Cancel,
    /// The protocol withholds its credit until the client has settled the late deliveries.
    Suspend,
    /// It stays, and yields to other consumers until its client responds.
    Requeue,
}

/// The two parts of an [`Output`](crate::session::Output).
pub type OutputRef<'a> = (&'a [u8], &'a WriteProgress);

/// The result of [`ClientProtocol::parse`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Parsed {
    /// The protocol has handled this many bytes. Zero means that only its state has changed.
    Consumed(usize),
    /// The frame needs more bytes.
    Incomplete,
    /// The frame stays in the input, and is passed again when the connection no longer waits.
    Deferred,
    /// The frame publishes during an alarm. It is passed again when the alarm changes.
    Blocked,
}

/// The kind of a part of the input that [`ClientProtocol::skim`] has passed over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Skimmed {
    /// It stands for this many publishes, none of which takes effect without it. Each publish has
    /// one such part.
    Publishes(u32),
    /// It settles deliveries.
    Settlement,
    /// It is anything else.
    Other,
}

/// What the driver needs to know of a protocol's state.
#[derive(Debug, Clone, Copy, Default)]
pub struct Status {
    /// The part of its life that the connection is in.
    pub lifecycle: Lifecycle,
    /// The negotiated heartbeats.
    pub heartbeats: Heartbeats,
    /// A frame is handled in part, and must be passed to `parse` again.
    pub repeats_frame: bool,
    /// A frame has left work for `resume`. The next frame waits for that.
    pub has_steps: bool,
    /// The journal record that must be durable before `resume` continues. The next frame waits.
    pub awaited_record: Option<Location>,
    /// So many replies wait outside the output that the next frame must wait.
    pub is_backlogged: bool,
    /// The output must not be written yet.
    pub holds_output: bool,
    /// The remaining steps take effect even if the client is gone.
    pub outlives_client: bool,
    /// The protocol needs [`Notice::HungUp`] before it parses the handshake.
    pub watches_for_hang_up: bool,
}

/// An event for [`ClientProtocol::notify`]. The driver holds back those that end a consumer or a
/// channel while a frame is unfinished. The log already has the reason of each such end, and of
/// [`Notice::Close`] if the node has queued it.
#[derive(Debug)]
pub enum Notice {
    /// [`FlowControl::alarm`](crate::session::FlowControl::alarm) has changed, or other publishes
    /// may now be exempt from it.
    Alarm,
    /// The broker has cancelled the consumer with this [handle](SessionChannel::split_handle). All
    /// its deliveries are encoded.
    ConsumerCancelled(u64),
    /// Like `ConsumerCancelled`, for a consumer timeout or for forbidden automatic acks.
    ConsumerFailed(u64, Fault),
    /// The channel with this number must be closed: it has exceeded the consumer timeout, or lost
    /// the permission for a consumer.
    ChannelFailed(u16, Fault),
    /// The connection must be closed.
    Close(Fault),
    /// The connection is [`Lifecycle::Finishing`], and must give up its request, because the node
    /// has no quorum. A proposal that it has made completes without the client.
    NoQuorum,
    /// The output is empty, and the client expects a heartbeat, or is blocked and may be gone.
    HeartbeatDue,
    /// The client has missed its heartbeats, as this text says. A protocol that can tell it so may
    /// close the connection. Otherwise the connection is aborted.
    TimedOut(String),
    /// The client has closed its socket, with this many bytes not parsed yet. May be repeated.
    HungUp(usize),
    /// The connection's timer has fired. It does so at least every 30 seconds.
    Tick,
    /// The protocol should free its empty buffers.
    FreeBuffers,
}
