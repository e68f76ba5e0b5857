//! The state and services that all parts of a node share: configuration, data directory, clocks,
//! topology, alarms and resource limits. [`Base`] holds most of them.
//!
//! This folder knows no queue group and no peer. It may use only `clients`.

pub(crate) mod admin_lock;
pub(crate) mod alarms;
pub(crate) mod blocking_wait;
pub(crate) mod call_views;
mod client_reports;
pub(crate) mod clock;
pub(crate) mod cluster_config;
pub(crate) mod current_config;
pub mod data_dir;
pub mod event_backlog;
pub(crate) mod listeners;
pub(crate) mod long_work;
pub mod panic_scope;
pub(crate) mod random;
pub(crate) mod readiness;
pub(crate) mod resources;
pub(crate) mod rest;
pub(crate) mod scaling;
pub mod scheduler;
pub(crate) mod serving_state;
mod shared;
pub(crate) mod start_error;
pub(crate) mod stop;
pub(crate) mod topology;

pub use shared::Base;
pub(crate) use shared::{CLUSTER_MESSAGE_BYTES_MAX, DISK_FULL, default_name};
