//! Packed deliveries, which leave out the messages that the receiving node already has.
//!
//! A [`Packer`] and an [`Unpacker`] are the two ends of one connection. A message that several
//! consumers may get has a *token*, under which both ends keep it until the sender revokes the token.
//! A *reference* stands for a message in the receiver's replica.
//!
//! ```text
//! packed    := is_get u8, (queue | ready messages left) u64, count u32, items
//! item      := (consumer key | request id) u64, number u64, seq u64, flags u8, delivery count u32,
//!              token u64, source u8, (op | reference | nothing)        token 0: the message is not kept
//! op        := length u32, bytes
//! reference := content length u32, CRC-32C of the content u32, length u32, head, length u32, tail
//! ```
//!
//! The *content* of an op reaches from the exchange to the end of the body. The *head* and the
//! *tail* around it can differ between replicas. With them the receiver rebuilds the leader's exact
//! op, so both ends count the same bytes of credit.

mod pack;
#[cfg(test)]
mod tests;
mod unpack;

pub(crate) use self::pack::is_never_packed;
pub use self::pack::{Packed, Packer, Packing, encode_bodies};
pub use self::unpack::{References, Unpacked, Unpacker};

/// The source of a message that follows in full.
const INLINE: u8 = 0;
/// The source of a message that the receiver reads from its replica.
const REFERENCE: u8 = 1;
/// The source of a message that another item with the same token supplies.
const REPEAT: u8 = 2;

/// A smaller message is copied out of its entry or frame, so that it does not keep that in memory.
const IN_PLACE_BYTES_MIN: usize = 256 << 10;
