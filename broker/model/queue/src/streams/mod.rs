//! The state that a stream keeps for clients of the stream protocol.
//! `docs/internals/streams.md` has the design.
//!
//! `tracking`: stored offsets and publisher sequences; `skipped`: the ids below a sequence that are
//! not stored; `groups`: single active consumers; `query`: the questions that a stream's leader
//! answers.

pub(crate) mod groups;
pub(crate) mod query;
mod skipped;
pub(crate) mod tracking;
