//! The features that a seed can use. Each seed enables its own subset, because a feature that is
//! always on hides the faults that need its absence.

use crate::random::Random;

macro_rules! features {
    ($($variant:ident = $name:literal,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Feature {
            $($variant,)*
        }

        impl Feature {
            pub(crate) const ALL: &[Feature] = &[$(Feature::$variant,)*];

            /// The name in the coverage report.
            pub(crate) fn name(self) -> &'static str {
                match self {
                    $(Feature::$variant => concat!("feature: ", $name),)*
                }
            }
        }
    };
}

features! {
    Amqp10 = "AMQP 1.0 clients",
    AutoAck = "automatic acks",
    AutoDelete = "auto-delete queues",
    Backlogs = "backlogs",
    BacklogShovels = "shovels that end after a backlog",
    Bcc = "routing keys in BCC",
    BriefConsumers = "brief consumers",
    CallView = "view of calls",
    Cancels = "consumer cancels",
    Cc = "routing keys in CC",
    ChannelPrefetch = "channel prefetch",
    CompetingConsumers = "competing consumers",
    ConsumerArguments = "consumer arguments",
    ConsumerTimeouts = "consumer timeouts",
    DeadLetters = "dead letters",
    DeadLetterStrategies = "dead-letter strategies",
    DeduplicationExchanges = "deduplication exchanges",
    DeduplicationHeaders = "deduplication headers",
    DeduplicationWindows = "deduplication windows",
    DefaultReplicas = "default replica count",
    DelayedRetry = "delayed retry",
    Delays = "delayed exchanges",
    DeliveryLimits = "delivery limits",
    DeliveryRates = "delivery rates",
    Disconnects = "client disconnects",
    DurableRedeclares = "queues that become durable",
    Exchanges = "exchange types",
    ExchangeShovels = "shovels from exchanges",
    Expiration = "message expiration",
    ExponentialBackoff = "exponential backoff",
    Fanout = "routes to several queues",
    FederatedExchanges = "federated exchanges",
    FederatedQueues = "federated queues",
    ForeignPolicies = "policies for another queue type",
    Gets = "basic.get",
    HungWorkers = "workers that hang with an open connection",
    IdleConsumers = "consumers with room for all messages",
    ImportedSessions = "imported MQTT sessions",
    KeptRoutingKeys = "dead letters and moves without a new routing key",
    KeyConcurrency = "key concurrency",
    KeyOrder = "key order",
    KeyRates = "delivery rates of keys",
    LargeHeaders = "large headers",
    LargeMessages = "large messages",
    LengthLimits = "length limits",
    LongTimers = "timers that outlast the run",
    MessageDeletes = "deletes of chosen messages",
    MessageKeys = "message keys",
    MessageMoves = "moves of messages",
    MessageSearches = "message searches",
    Metadata = "declares, binds and deletes",
    MostlyHeaders = "messages that are mostly headers",
    Mqtt = "MQTT clients",
    MqttDevices = "MQTT 5 devices with retained settings",
    MqttSettings = "changing MQTT settings",
    NoConfirms = "publishes without confirms",
    NonDurableQueues = "non-durable queues",
    Plans = "requests with the token of a plan",
    Policies = "policies",
    PolicyChanges = "policy changes",
    Priorities = "priorities",
    Purges = "purges",
    QueueDeletes = "queue deletes",
    QueueExpiry = "queue expiry",
    QueueMoves = "queue moves",
    QuorumQueues = "quorum queues",
    Rebinding = "missing bindings",
    RecentHistory = "recent-history and JMS exchanges",
    RedeclaredUpstreams = "upstream exchanges that are declared again",
    Rejects = "rejects",
    ReplicaChecks = "replica checks during faults",
    ReplicaCounts = "replica counts",
    ReplyQueues = "reply queues",
    Requeues = "requeues",
    Resends = "resends",
    SecondHops = "queues that pass on what another queue hands them",
    Shovels = "shovels",
    SingleActiveConsumer = "single active consumer",
    SlowConsumers = "slow consumers",
    SmallDisks = "moves of backlogs on small disks",
    Stomp = "STOMP clients",
    StreamProtocol = "clients of the stream protocol",
    Streams = "streams",
    TightRules = "limits and TTLs that one burst exceeds",
    Transactions = "transactions",
    Transfers = "transfers between accounts",
    TransientMessages = "transient messages",
    Ttl = "queue TTL",
    Webhooks = "shovels to a URL",
    Workers = "transactional workers",
}

/// The enabled features of a seed, each with a factor on its frequency. Two rare features would
/// hardly ever meet in one queue without that factor.
#[derive(Debug)]
pub(crate) struct Features(Vec<(Feature, u64)>);

impl Features {
    pub(crate) fn draw(random: &mut Random) -> Features {
        let permille = random.between(200, 900);
        let all = Feature::ALL.iter().copied();
        let enabled = all.filter(|_| random.permille(permille));
        let enabled = Vec::from_iter(enabled).into_iter();
        Features(enabled.map(|it| (it, random.choose([1, 1, 3]))).collect())
    }

    /// Enables `favoured` with the highest factor.
    pub(crate) fn favour(&mut self, favoured: &[Feature]) {
        self.0.retain(|(it, _)| !favoured.contains(it));
        self.0.extend(favoured.iter().map(|it| (*it, 3)));
    }

    /// Whether to use `feature` now: at least once in `of` times if it is enabled.
    pub(crate) fn uses(&self, feature: Feature, random: &mut Random, of: u64) -> bool {
        let enabled = self.0.iter().find(|(it, _)| *it == feature);
        enabled.is_some_and(|(_, factor)| random.one_in(of.div_ceil(*factor)))
    }
}
