//! Message bodies and the queues' index on disk, for standalone nodes and cluster members alike.
//!
//! [`BodyStore`] is the queue machines' [`Store`](leveret_queue::Store). It reads bodies from the
//! journal, pages them out, and holds the node-wide tables that a machine consults.
//!
//! | module | purpose |
//! |---|---|
//! | `reader` | reads from the page cache, and defers the other reads to its threads |
//! | [`index`] | the queues' index in files |
//! | [`live`], `relocate` | find the live messages of a record, and copy them for compaction |
//! | [`damage`] | finds the messages that have no readable copy |
//! | [`sharing`] | keeps identical large messages in memory once |
//! | `budget`, `pins` | the memory budget; segments that must not be removed |
//! | `tenants`, `retries`, [`dispatch_rules`] | each queue's virtual host and settings |

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

mod budget;
pub mod damage;
pub mod dispatch_rules;
pub mod index;
pub mod live;
mod pins;
mod reader;
mod references;
mod relocate;
mod retries;
pub mod sharing;
mod store;
mod tenants;

pub use budget::MemoryBudget;
pub use pins::{Pins, SegmentPin};
pub use reader::blocks::{Block, BlockRequest};
pub use reader::{LocatorBuilder, Reader};
pub use relocate::{RELOCATE_SLICE, relocate_segments};
pub use store::BodyStore;
pub use tenants::Tenants;
