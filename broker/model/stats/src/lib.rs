//! Statistics that a node collects and that the HTTP API and the CLI show: counters, time series,
//! reports and login attempts. Each listed object has one table of fields ([`Listed`]) for the CLI,
//! the HTTP API and the events.
//!
//! This crate does no I/O. It lets the node fill reports without depending on HTTP.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

mod account;
mod activity;
mod condition;
mod connection;
mod counters;
mod damage;
mod dedup;
mod federation;
mod fields;
mod groups;
mod login_throttle;
mod logins;
mod message_keys;
mod old_passwords;
pub mod plan;
mod protocol;
mod queue;
mod reports;
mod retries;
mod series;
mod space;
mod streams;
mod stuck;
pub mod version_10;
mod versions;

pub use account::AccountReport;
pub use activity::{
    NodeTotals, PUBLISHERS_MAX, Publishes, PublishingConnection, QueueActivity, WaitReport,
};
pub use condition::NodeCondition;
pub use connection::ConnectionReport;
pub use counters::{Churn, Departures, MessageStats};
pub use damage::{DamageReport, Loss, ScrubReport};
pub use dedup::{DedupReport, DedupTotals};
pub use federation::{LinkReport, LinkState};
pub use fields::clients::ListedConsumer;
pub use fields::queue::{ListedQueue, QueueContext};
pub use fields::topology::{ListedBinding, ListedExchange, ListedVhost};
pub use fields::{Cell, Form, Listed, Visitor, pid};
pub use groups::GroupCondition;
pub use login_throttle::{Attempt, Guesses, Turn};
pub use logins::{LoginReport, Logins};
pub use message_keys::KeyTotals;
pub use old_passwords::{OldLogin, OldLogins, OldPasswordClient};
pub use protocol::ProtocolName;
pub use queue::{QueueParts, QueueReport, QueueSelection, ReportsByQueue, SoleConsumer};
pub use reports::{
    AlarmReport, ChannelReport, ChannelTotals, Channels, ConsumerReport, ExchangeReport, Exchanges,
    Flow, GroupReport, Histogram, ListenerReport, NodeReport, Numbers, Place, Samples,
    ShovelReport, VhostReport, idle_since,
};
pub use retries::RetryReport;
pub use series::{
    Counted, DAY_SAMPLES_MAX, INTERVAL_MS, InvalidRange, Look, RETENTION_S, Range, Ranges,
    SAMPLES_MAX, Series, Window,
};
pub use space::JournalSpace;
pub use streams::{
    StreamConsumerReport, StreamEndpoint, StreamPublisherReport, StreamTrackingReport,
};
pub use stuck::StuckReport;
pub use versions::{NodeVersion, VersionReport};

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
