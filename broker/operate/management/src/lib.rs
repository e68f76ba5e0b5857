//! The HTTP API of a node and its metrics, in the form of RabbitMQ's management and Prometheus plugins (3.13), so that rabbitmqadmin,
//! Kolla, Juju, Prometheus and Grafana's dashboards work unchanged.
//!
//! The API reaches the node through one interface for each subject, such as [`Queues`],
//! [`Connections`] or [`Cluster`].
//!
//! The server calls [`Http::serve`] once per connection. The module `operations`, which the CLI
//! shares, changes users, virtual hosts, policies and parameters. Queues, exchanges, bindings and
//! messages go through an in-process connection (`amqp`) as the requesting user, so permissions,
//! equivalence checks and error texts are the same as for any client.
//!
//! Invariants: a change is acknowledged once it is durable. A body is at most
//! `server::BODY_BYTES_MAX` long by default. Blocking work runs on the blocking threads of the
//! caller's runtime and holds no broker lock while it writes JSON. Replies contain no user
//! passwords, and only administrators see their hashes.
//!
//! Deliberately absent: BERT.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod amqp;
mod api;
mod audit;
mod call;
pub mod checks;
mod conditions;
mod cors;
mod external;
mod handlers;
mod json;
mod list;
mod listed;
mod login;
mod metrics;
mod openapi;
mod operations;
mod page;
mod pattern;
mod phash2;
mod plans;
mod queue_figures;
mod rates;
mod recent_log;
mod reply;
mod restrictions;
mod routes;
pub mod server;
mod shares;
mod stream;
mod subjects;
mod text;
mod totals;
mod trace_request;
#[allow(clippy::disallowed_methods, reason = "trace files are not simulated")]
mod traces;
mod waiting;
mod words;

pub use api::{Api, ApiSlot};
pub use audit::audit_json;
pub use handlers::absent::removed_features;
pub use handlers::ctl::{VISIBLE_VHOSTS, WITHOUT_NODES};
pub use handlers::health::queue_at_risk;
pub use handlers::memory::memory_categories;
pub use metrics::health::{FindingLabels, Health};
pub use operations::parameters::parameters_of;
pub use operations::permissions::{PermissionKind, PermissionsHandle};
pub use operations::policies::policies_of;
pub use operations::replicas::{check_membership, grows_only_even};
pub use operations::super_streams::Partitioning;
pub use operations::users::UserHandle;
pub use operations::vhosts::{VhostChange, VhostHandle};
pub use operations::{Backend, OperationError, Operations, named_limits};
pub use queue_figures::{Cursors, GroupChanges, SampledFigures};
pub use rates::{Past, QueueLoad, QueueSample, entries_behind};
pub use recent_log::{LogLine, LogQuery, Severity};
pub use server::Http;
pub use shares::CONNECTIONS_MAX;
pub use subjects::{
    Calls, Cluster, Commands, Connections, ImportReport, Links, LocalNode, MessageRequest,
    Messages, Metadata, Queues, Reach, Streams, Traffic,
};
pub use text::plain_time;
pub use trace_request::TraceRequest;
pub use traces::{THREADS as TRACE_THREADS, Traces};
pub use waiting::{Peek, Shown};
pub use words::Words;
