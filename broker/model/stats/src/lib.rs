//! Statistics that a node collects and that the HTTP API and the CLI show: counters, time series,
//! reports and login attempts.
//!
//! This crate holds data types only. It lets the node fill reports without depending on HTTP.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]
#![forbid(unsafe_code)]

mod account;
mod activity;
mod condition;
mod connection;
mod counters;
mod damage;
mod dedup;
mod details;
mod federation;
mod groups;
mod login_throttle;
mod logins;
mod message_keys;
mod priorities;
mod protocol;
mod reports;
mod retries;
mod series;
mod space;
mod streams;
mod stuck;
mod versions;

pub use account::AccountReport;
pub use activity::{
    NodeTotals, PUBLISHERS_MAX, Publishes, PublishingConnection, QueueActivity, WaitReport,
};
pub use condition::NodeCondition;
pub use connection::{ConnectionProfile, ConnectionReport};
pub use counters::{Churn, Departures, MessageStats};
pub use damage::{DamageReport, Loss, ScrubReport};
pub use dedup::{DedupReport, DedupTotals};
pub use details::{
    ChannelDetails, ChannelTotals, ConnectionDetails, DetailedChannel, NodeDetails, QueueDetails,
    SoleConsumer, activity_status, idle_since,
};
pub use federation::{LinkReport, LinkState};
pub use groups::GroupCondition;
pub use login_throttle::Guesses;
pub use logins::{LoginReport, Logins};
pub use message_keys::KeyTotals;
pub use protocol::ProtocolName;
pub use reports::{
    AlarmReport, ChannelReport, Channels, ConsumerReport, ExchangeReport, Exchanges, Flow,
    GroupReport, Histogram, ListenerReport, NodeReport, Numbers, Place, QueueReport, Samples,
    ShovelReport, VhostReport,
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
