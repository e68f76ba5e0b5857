//! A map from sequence numbers to what the key index knows about each message.

use super::keys::KeyId;
use crate::Seq;
use crate::seq_map::SeqMap;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// Ready, and linked into its lane.
    Linked,
    /// Ready, and older than the end of its lane when it became ready.
    Unlinked,
    /// Unacked, waiting for a retry, or reserved by a job.
    Out,
    /// Settled, but it holds its key until that is committed.
    Settling,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Slot {
    /// The neighbours of a linked message, or 0. The `previous` of a lane's first message is stale.
    pub previous: Seq,
    pub next: Seq,
    pub key: KeyId,
    /// Its level in the ready list.
    pub level: u8,
    /// Its priority among the messages. Several levels may have the same.
    pub priority: u8,
    pub state: State,
}

pub(super) type Slots = SeqMap<Slot>;
