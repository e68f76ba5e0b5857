//! Frame kinds on `session` connections.

/// Session to leader: `term u64, era u64`, then a `ToLeader`.
pub const TO_LEADER: u8 = 1;
/// Leader to session: `term u64, era u64, boot u64`, then a `FromLeader`.
pub const FROM_LEADER: u8 = 2;
/// A command for the metadata leader: `term u64`, then the payload.
pub const PROPOSE: u8 = 3;
/// The sender has applied the metadata up to `index u64`.
pub const APPLIED: u8 = 4;
/// The sender leads the group: `term u64, era u64`.
pub const LEADS: u8 = 5;
/// Asks the receiver to announce all groups that it leads.
pub const WHO_LEADS: u8 = 6;
/// The sender knows no leader of the group; the leader should announce itself.
pub const WHO_LEADS_IT: u8 = 7;
/// The sender has no usable log of the group: `generation u64`.
pub const LACKS_LOG: u8 = 8;
/// The sender leads the group and a majority follows it: `generation u64`.
pub const LEADS_MAJORITY: u8 = 9;
/// A member of a group that the sender leads lags far behind: `member u64`.
pub const IS_LAGGING: u8 = 10;
/// The sender answers a lease poll of `node u64`.
pub const POLLED: u8 = 11;
/// Leader to session: `term u64, era u64, boot u64, id u64`, then packed
/// deliveries. If they have references, `id` is that of a request, whose response is present if the
/// receiver has found them all. Otherwise it is 0.
pub(crate) const PACKED: u8 = 16;
/// The messages of the references of a `PACKED` frame: `id u64`, then `length u32, op` for each.
pub(crate) const BODIES: u8 = 17;
/// Revokes the tokens of `PACKED` frames up to `token u64`.
pub(crate) const REVOKE: u8 = 18;
/// The sender's disk latency and what is slow on it: `sync_us u64, slow u64`. Bit 0 of `slow` is
/// the disk, and bit 1 the link.
pub const LATENCY: u8 = 24;
/// The replica of a sender that has an alarm: `applied_index u64, messages u64, bytes u64,
/// free_bytes u64`.
pub const REPLICA: u8 = 25;
/// A request: `id u64, code u8`, then its body.
pub const REQUEST: u8 = 32;
/// A response: `id u64, present u8`, then the body if it is present.
pub const RESPONSE: u8 = 33;
/// The sender's alarms: `memory u8, disk u8`.
pub const ALARMS: u8 = 34;
/// A direct reply: `length u8, token`, then the message.
pub const REPLY: u8 = 35;
/// Pauses or resumes a queue's bulk publishers: `queue u64, pause_ms u8`.
pub const THROTTLE: u8 = 36;
/// A `QuietClients` notice.
pub const QUIET_DELAY: u8 = 37;
/// Version 10's form of [`VHOST_FIGURES`].
pub(crate) const VHOST_BYTES: u8 = 38;
/// The sender's stream listeners in JSON. `session/stream_addresses` has the fields.
pub(crate) const STREAM_ENDPOINT: u8 = 48;
/// A node of release 0.7.0 sends it when its disk is short. The receiver ignores it.
pub(crate) const GIVE_WAY: u8 = 49;
/// The size of a virtual host's publishes that wait in the outbox of the frame's group: `bytes u64`,
/// then the name.
pub(crate) const OUTBOX_BYTES: u8 = 50;
/// A virtual host's name and its `Figures` in the groups that the sender leads, in JSON.
pub(crate) const VHOST_FIGURES: u8 = 51;
