//! Keeps the released trait `Broker`, and the 0.1.0 paths of items that other crates define.

pub(crate) mod broker;

pub(crate) use broker::adapters::Released;
pub use leveret_stats::{
    AlarmReport, Attempts, ChannelReport, Channels, Churn, ConnectionReport, ConsumerReport,
    Counted, ExchangeReport, Exchanges, Flow, GroupReport, Guesses, Histogram, ListenerReport,
    LoginReport, Logins, Look, MessageStats, NodeReport, Numbers, Place, QueueReport, Samples,
    Series, ShovelReport, VhostReport, Window,
};

impl crate::amqp::Channel {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `clear_deadline`")]
    pub fn stay(&mut self) {
        self.clear_deadline();
    }
}
