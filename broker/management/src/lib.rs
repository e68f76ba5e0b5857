//! The HTTP API of a node and its metrics, in the form of RabbitMQ's management and Prometheus plugins (3.13), so that rabbitmqadmin,
//! Kolla, Juju, Prometheus and Grafana's dashboards work unchanged.
//!
//! What the broker has comes through the narrow trait [`Broker`]; who calls is the server, once for each connection ([`Http::serve`]).
//! Users, virtual hosts, policies and parameters are changed by commands of the metadata; queues, exchanges, bindings and messages by AMQP
//! methods on a connection within the process ([`amqp`]), as the user who asks, so that permissions, equivalence and texts are those that
//! every client meets.
//!
//! Invariants: a change is answered when it is durable; a body is at most [`server::BODY_BYTES_MAX`] long by default; whatever may block runs on
//! the blocking threads of the caller's runtime and holds no lock of the broker while it writes JSON; no answer holds a password, only
//! hashes, and those to administrators only.
//!
//! Deliberately absent: BERT.

#![forbid(unsafe_code)]

pub mod amqp;
mod api;
mod audit;
mod broker;
mod call;
pub mod checks;
mod compat;
mod external;
mod handlers;
mod json;
mod list;
mod login;
pub mod metrics;
mod openapi;
mod page;
mod pattern;
mod rates;
mod reply;
mod restrictions;
mod routes;
pub mod server;
mod stream;
mod text;
mod totals;
mod trace_request;
mod traces;
mod waiting;

pub use api::{Api, ApiSlot};
pub use audit::audit_json;
pub use broker::{Broker, Reach};
#[doc(hidden)]
pub use compat::*;
pub use handlers::absent::removed_features;
pub use rates::{Past, QueueSample, entries_behind};
pub use server::Http;
pub use text::plain_time;
pub use trace_request::TraceRequest as TraceQuestion;
pub use traces::{THREADS as TRACE_THREADS, Traces};
pub use waiting::{Peek, Shown};
