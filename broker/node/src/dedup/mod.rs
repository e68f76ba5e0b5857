//! Deduplication on a node. See `docs/internals/deduplication.md`.
//!
//! `checks` adds the keys of a routed message to its entries, `sweep` removes keys that are not
//! needed any more, and `reports` answers operators.

mod checks;
mod reports;
mod sweep;

pub use checks::DuplicateChecks;
pub(crate) use sweep::KeySweeper;
