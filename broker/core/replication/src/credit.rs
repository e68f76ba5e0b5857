//! The credit that all consumers of one connection share in one group: their *pool*.
//!
//! Credit is still returned for each consumer. The leader adds up what the consumers of a pool have
//! not returned, so a consumer that ends takes no credit with it.

/// Limit on the bytes of deliveries in flight from a group's leader to one connection.
pub(crate) const POOL_BYTES: usize = 512 << 10;

const POOLED: u32 = 1 << 31;
const STALLED: u32 = 1 << 30;

/// What [`crate::message::Attach::credit`] holds from cluster version 6 on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Pooled {
    /// The pool's number in its session. Only the lower 30 bits count.
    pub pool: u32,
    /// The consumer starts without credit instead of with all of it.
    pub is_stalled: bool,
}

impl Pooled {
    pub fn encode(self) -> u32 {
        POOLED | if self.is_stalled { STALLED } else { 0 } | (self.pool % STALLED)
    }

    /// Returns `None` for a plain number of bytes.
    pub fn decode(credit: u32) -> Option<Pooled> {
        (credit & POOLED != 0).then_some(Pooled {
            pool: credit % STALLED,
            is_stalled: credit & STALLED != 0,
        })
    }
}
