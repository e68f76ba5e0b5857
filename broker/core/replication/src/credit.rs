//! The credit that all consumers of one connection share in one group: their *pool*.
//!
//! Credit is still returned for each consumer. The leader adds up what the consumers of a pool have
//! not returned, so a consumer that ends takes no credit with it.

/// Limit on the bytes of deliveries in flight from a group's leader to one connection, unless
/// the leader lends it more.
pub(crate) const POOL_BYTES: usize = 512 << 10;
