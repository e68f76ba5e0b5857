//! The audit trail: who changed what, from where, and with which result.
//!
//! The HTTP router and the CLI dispatcher describe each request as an [`Action`], and run its
//! handler inside a [`Pending`] entry. Handlers need no code for this, but may add a [`note`].
//! The [`Trail`] logs each entry, and keeps the recent ones in memory and in a file.
//!
//! An [`Action`] removes secrets while it is built, so an [`Entry`] never holds one.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

mod action;
mod entry;
mod file;
mod pending;
mod redact;
#[cfg(test)]
mod tests;
mod trail;

pub use action::Action;
pub use entry::{Entry, Origin, Query, Verdict, Via};
pub use pending::{Pending, act_as, current_origin, log_part, note, recorded_elsewhere};
pub use redact::without_secrets;
pub use trail::Trail;
