//! Adapts a program's [`Broker`] to the subjects, and the subjects of a node to [`Broker`].

use std::sync::OnceLock;

use leveret_calls::internal::{Metrics, Summary};
use leveret_stats::internal::{
    ConnectionStatus, NodeTotals, QueueActivity, StreamConsumerReport, StreamPublisherReport,
    StreamTrackingReport, WaitReport,
};
use leveret_topology::{DeclareQueue, Name};

use super::*;
use crate::amqp::{Channel, Closed, Login};
use crate::queue_figures::{Cursors, GroupChanges, QueueRow};
use crate::recent_log::{LogLine, LogQuery};

/// Holds the result of [`Api::broker`].
pub(crate) type Released = OnceLock<Arc<dyn Broker>>;

impl Api {
    /// Creates the state for a broker.
    pub fn new(broker: Arc<dyn Broker>) -> Arc<Api> {
        let api = Api::serving(Arc::new(FromBroker(Arc::clone(&broker))));
        api.released.get_or_init(|| broker);
        api
    }

    /// The broker.
    pub fn broker(&self) -> &dyn Broker {
        let adapt = || Arc::new(FromSubjects::of(self)) as _;
        &**self.released.get_or_init(adapt)
    }
}

impl Channel {
    /// Connects to a virtual host and opens a channel. The
    /// [`REQUEST_TIMEOUT`](crate::amqp::REQUEST_TIMEOUT) starts now.
    ///
    /// # Errors
    /// The broker refused the login or the virtual host.
    pub async fn open(
        broker: &dyn Broker,
        caller: Option<SocketAddr>,
        login: Login<'_>,
        vhost: &str,
    ) -> Result<Channel, Closed> {
        Channel::connect(&|trusted| broker.dial(caller, trusted), login, vhost).await
    }
}

impl Broker for FromSubjects {
    forwarded!(Broker);

    fn propose(&self, command: Command) -> Result<(), Refusal> {
        self.metadata.commit(&(&command).into())
    }

    fn connections(&self, reach: Reach, samples: Option<Samples>) -> Vec<ConnectionReport> {
        let all = self.connections.list(reach, samples).into_iter();
        all.map(ConnectionStatus::into_released).collect()
    }

    fn command_json(&self, request: &[u8]) -> Option<String> {
        self.commands.stream(request).map(Iterator::collect)
    }
}

/// Presents a [`Broker`] as the subjects. It reports as absent what the trait has no method for.
pub(super) struct FromBroker(pub(super) Arc<dyn Broker>);

/// Implements methods whose result is `None` or empty. The parentheses hold the arguments' types.
macro_rules! absent {
    ($($name:ident($($argument:ty),*) $(-> $output:ty)?;)*) => {
        $(fn $name(&self, $(_: $argument),*) $(-> $output)? { Default::default() })*
    };
}

impl Metadata for FromBroker {
    forwarded!(Metadata);

    fn commit(&self, command: &leveret_topology::internal::Command) -> Result<(), Refusal> {
        self.0.propose(command.released())
    }

    fn preview_policy(
        &self,
        _: &leveret_topology::internal::Command,
    ) -> Result<serde_json::Value, Refusal> {
        Err(Refusal::precondition(
            "this broker has no dry run of policies",
        ))
    }
}

impl Settings for FromBroker {
    forwarded!(Settings);
}

impl Security for FromBroker {
    forwarded!(Security);
}

impl Commands for FromBroker {
    forwarded!(Commands);

    fn stream(&self, request: &[u8]) -> Option<Box<dyn Iterator<Item = String> + Send>> {
        Some(Box::new(std::iter::once(self.0.command_json(request)?)))
    }
}

impl LocalNode for FromBroker {
    forwarded!(LocalNode);

    fn is_in_minority(&self) -> bool {
        self.0.node().alarms.minority
    }
}

impl Cluster for FromBroker {
    forwarded!(Cluster);
    absent! {
        needed_nodes() -> BTreeMap<String, String>;
        recent_log(&str, &LogQuery) -> Option<Vec<LogLine>>;
    }
}

impl Queues for FromBroker {
    forwarded!(Queues);
    absent! {
        changes(Cursors) -> Option<BTreeMap<u32, GroupChanges>>;
        rows(&[u64]) -> Option<Vec<QueueRow>>;
        activity(u64) -> Option<QueueActivity>;
    }
}

impl Messages for FromBroker {
    forwarded!(Messages);
}

impl Connections for FromBroker {
    forwarded!(Connections);

    fn list(&self, reach: Reach, samples: Option<Samples>) -> Vec<ConnectionStatus> {
        let all = self.0.connections(reach, samples).into_iter();
        all.map(ConnectionStatus::from_released).collect()
    }
}

impl Traffic for FromBroker {
    forwarded!(Traffic);
    absent! {
        totals() -> Option<NodeTotals>;
        own_waits() -> Vec<(u64, WaitReport)>;
        own_users() -> Vec<(u64, Name, u64)>;
    }
}

impl Links for FromBroker {
    forwarded!(Links);
}

impl Calls for FromBroker {
    absent! {
        has_view() -> bool;
        summary(&str, Option<&str>) -> Option<Summary>;
        metrics() -> Vec<(Name, Metrics)>;
    }
}

impl Streams for FromBroker {
    absent! {
        publishers(Reach) -> Vec<StreamPublisherReport>;
        consumers(Reach) -> Vec<StreamConsumerReport>;
        tracking(&QueueInfo) -> Option<StreamTrackingReport>;
        lags(&QueueInfo, &[u64]) -> Option<Vec<Option<u64>>>;
        errors(u16) -> Option<u64>;
        partitions_max() -> Option<usize>;
        place_partition(&str, usize, &mut DeclareQueue);
    }
}
