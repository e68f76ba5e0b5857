//! Sockets: a blocking client for everything that is not measured, and a non-blocking one for what
//! is.

mod client;
mod socket;
mod stream;
mod tls;

pub use client::{Client, QueueOptions, oslo_name};
pub use socket::{Other, ReadOutcome, Socket, other_method};
pub use stream::Stream;
pub use tls::TlsOptions;
