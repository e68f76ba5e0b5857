//! Listeners, the PROXY protocol, TLS, and the [log of refusals](RefusalLog).
//!
//! The server binds the [`Listeners`] that its [settings](leveret_config::ListenerSettings) name,
//! and passes a handler to [`accept`](Listeners::accept). After a connection's PROXY header and TLS
//! handshake, the handler gets an [`Accepted`], in the connection's own task.
//!
//! Invariants:
//! - An accept loop ends only when it is stopped. An error of `accept` does not make it spin.
//! - The header and the handshake are limited in time and size, and delay no other connection.
//! - An invalid TLS configuration never replaces a working one.
//!
//! AMQP and its handshake timeout are not part of this crate.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

mod bind;
mod binding;
mod descriptors;
mod gate;
mod listeners;
mod locality;
mod overflow;
mod preface;
pub mod proxy;
mod refusal_log;
mod stats;
mod stream;
pub mod tls;
mod unix;
mod work_tracker;
pub mod worker;

pub use bind::{BindError, listen};
pub use binding::Place;
pub use descriptors::{connections_at_hard_limit, for_connections as descriptors_for_connections};
pub use gate::{FailedHandshakes, Full, Gate};
pub use listeners::{Accepted, ListenError, Listeners, LocalAddr, Serving};
pub use locality::Locality;
pub use preface::{HealthCheck, Origin};
pub use refusal_log::{CHANNEL_LOG_TARGET, Ending, RefusalLog, Refused, kind_of_reason};
pub use stats::{ConnectionLimit, ConnectionSlot, Counters};
pub use stream::Stream;
pub use work_tracker::{Work, WorkTracker};
