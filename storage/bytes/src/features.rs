//! The table of features: what each version adds to the stored formats and to the peer messages.
//!
//! Code asks whether a named feature is on, and never compares a version with a number. The
//! feature's type says which version decides. `docs/internals/versions.md` explains the two.

use std::sync::Arc;

/// Defines a kind of feature, and the trait of the types that know its version.
macro_rules! features {
    ($(
        $(#[$doc:meta])*
        $kind:ident by $source:ident::$current:ident {
            $($(#[$feature_doc:meta])* $feature:ident = $since:literal,)*
        }
    )*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $kind {
            $($(#[$feature_doc])* $feature,)*
        }

        impl $kind {
            /// The first version that has the feature.
            #[inline]
            pub const fn since(self) -> u16 {
                match self {
                    $($kind::$feature => $since,)*
                }
            }

            /// Whether `version` has the feature.
            #[inline]
            pub const fn is_in(self, version: u16) -> bool {
                version >= self.since()
            }

            /// Whether the feature may be used at the current version of `source`.
            #[inline]
            pub fn is_on(self, source: &impl $source) -> bool {
                self.is_in(source.$current())
            }
        }

        #[doc = concat!("Knows the version that decides on a [`", stringify!($kind), "`].")]
        pub trait $source {
            /// The current version.
            fn $current(&self) -> u16;
        }

        impl<T: $source> $source for Arc<T> {
            #[inline]
            fn $current(&self) -> u16 {
                T::$current(self)
            }
        }
    )*};
}

features! {
    /// A feature that the cluster version turns on, at the same metadata entry on every node.
    /// Reading a node's cluster version locks its topology.
    ClusterFeature by HasClusterVersion::cluster_version {
        /// The metadata holds the cluster version.
        StoredClusterVersion = 2,
        /// Permissions and policies may use the patterns of PCRE.
        PcrePatterns = 2,
        /// A backup may be restored.
        Restore = 2,
        /// One entry of the metadata group may hold several commands.
        MetadataBatches = 3,
        /// A full or slow node pauses its replicas and gives up its leaderships.
        PausedReplicas = 3,
        /// Groups may be placed on some of the nodes.
        Placement = 4,
        /// The exchange types that RabbitMQ has as plugins may be declared.
        PluginExchanges = 5,
        /// Policies may delay retries, and peers report the waiting messages.
        DelayedRetries = 5,
        /// Entries may hold deduplication keys, and peers report them.
        Deduplication = 5,
        /// Federation links run, and peers report them.
        Federation = 5,
        /// Shovels and links run on all nodes, not only on the metadata leader.
        SpreadLinks = 5,
        /// Peers report their message accounts.
        MessageAccounts = 6,
        /// Peers exchange audit entries, and a forwarded command names its origin.
        AuditTrail = 6,
        /// Quorum queues may behave as in RabbitMQ 4.
        RabbitMq4Queues = 6,
        /// Policies may have the keys and locators that RabbitMQ 4 adds.
        RabbitMq4PolicyKeys = 6,
        /// A queue keeps the settings that it was given when it was declared.
        GivenSettings = 6,
        /// A link that does not verify its server must say so in its URI.
        StoredLinkExemptions = 6,
        /// A dead letter records the targets that lack it.
        DeadLetterTargets = 6,
        /// Peers report the dead letters that no target takes.
        StuckReports = 6,
        /// Peers report the age of each queue's oldest message.
        MessageAges = 6,
        /// Peers report the protocol of each connection.
        ConnectionProtocols = 6,
        /// Messages may be searched and moved.
        MessageTools = 6,
        /// Queues may be paused.
        PausedQueues = 6,
        /// A message may keep its AMQP 1.0 form, so AMQP 1.0 clients may connect.
        Originals = 6,
        /// The metadata may hold MQTT sessions.
        StoredSessions = 6,
        /// The exchange `amq.rabbitmq.event` may exist.
        EventExchange = 6,
        /// Peers report the messages that their links have dropped.
        FederationDrops = 6,
        /// The metadata may hold a shovel's position in a stream.
        ShovelPositions = 6,
        /// A queue may outlive its owner until it has passed its messages on.
        EndingQueues = 7,
        /// A quorum queue may ignore a policy that has keys which it does not support.
        StrictPolicies = 7,
        /// A dead letter may keep its `CC` header.
        DeadLetterCcHeader = 7,
        /// A stored message may say how its previous queue kept it.
        HandOnFlags = 7,
        /// Peers report the length that a queue's limit applies to.
        QueueLengths = 7,
        /// Peers report the details of each connection.
        ConnectionDetails = 7,
        /// Queues may dispatch by message keys and rates, and peers report the keys.
        MessageKeys = 7,
        /// A leader that refuses a publish of a transaction also skips its settlements.
        AtomicRefusals = 7,
        /// A consumer's own timeout applies.
        OwnConsumerTimeouts = 7,
        /// The claim of a stored session may name its previous owner.
        ConditionalClaims = 7,
        /// The note of a stored session's queue may have numbers.
        LongSessionNotes = 7,
        /// A stored will names its author.
        WillAuthors = 7,
        /// A virtual host may have the limit `max-bytes`.
        VhostMaxBytes = 7,
        /// A shovel may use AMQP 1.0.
        Amqp10Shovels = 7,
        /// A queue may move to another group.
        QueueMoves = 8,
        /// A restore may carry a queue's whole state, fill a single queue, and pause links.
        RestoredState = 8,
        /// The metadata may hold the progress of a job that moves messages.
        ResumedJobs = 8,
        /// The view of calls may be switched on, and peers exchange what they observe.
        CallView = 8,
        /// Peers report each queue's wait times and publishers.
        QueueActivity = 8,
        /// Queues may behave as in RabbitMQ 4.3.
        RabbitMq43Queues = 8,
        /// The exchange types `x-recent-history` and `x-jms-topic` may be declared.
        HistoryAndJmsExchanges = 8,
        /// A virtual host may have more than 1,000 policies.
        ManyPolicies = 8,
        /// A quorum queue may get its replica count from `quorum_queue.initial_cluster_size`.
        InitialClusterSize = 8,
        /// A federated message may keep its AMQP 1.0 form, and large headers of MQTT and STOMP are
        /// marked as such.
        ForeignOriginals = 8,
        /// The exchange `amq.rabbitmq.log` may exist.
        LogExchange = 8,
        /// Streams may keep stored offsets, publisher sequences and consumer groups, so clients of
        /// the stream protocol may connect.
        StreamProtocol = 8,
        /// A stored message may keep the routing keys of its `BCC` header, and any key of a message
        /// may be a reply address.
        HiddenRoutingKeys = 9,
        /// Peers report the recent lines of their logs.
        RecentLogs = 9,
        /// The state machine refuses a declare in a virtual host with too many ending queues.
        BoundedEndingQueues = 9,
        /// A move's proposer chooses its target and reserves its space, and a restore keeps the
        /// queues of one group together.
        PlannedMoves = 9,
        /// The entries of a stream client are stored, sent between nodes and backed up as chunks.
        StreamChunks = 9,
        /// A JMS selector may have a chain of `AND` or `OR` of any length, and up to 128 KiB.
        LongSelectors = 9,
        /// A durable queue keeps a message that cannot move on as stuck, unless it asks to drop it.
        KeptMessages = 10,
        /// A shovel that waits for confirms keeps a message that reaches no queue.
        KeptByShovels = 10,
        /// A restored stream continues far above its last offset, also if it has messages.
        RestoredOffsets = 10,
        /// A policy applies to a queue although it has keys that the queue's type does not support.
        PartialPolicies = 10,
        /// A stored session without an expiry stays while it has messages.
        KeptSessions = 10,
        /// A full store of retained messages refuses a publish, and keeps the topic's older message.
        RefusedRetains = 10,
        /// A stream refuses a new name beyond its bound of stored offsets and sequences, and records
        /// the ids that a publisher has skipped.
        RefusedReferences = 10,
        /// An auto-delete delayed exchange stays until its messages are due.
        AwaitedDelays = 10,
        /// A new queue avoids the groups whose majority is on drained nodes.
        UndrainedPlacement = 10,
        /// One command creates a virtual host and its default limits.
        VhostWithLimits = 10,
        /// The metadata records which definitions a start has imported.
        ImportedDefinitions = 10,
    }

    /// A feature that a node's own data version turns on. From then on the node refuses peers that
    /// lack the feature. The data version needs no lock, and is known before the metadata is.
    DataFeature by HasDataVersion::data_version {
        /// The heartbeat thread sends pulses.
        Pulses = 3,
        /// Members record their progress, exchange it, and repair each other's logs.
        PeerRepair = 3,
        /// A start checks that each log continues its checkpoint.
        LogContinuity = 3,
        /// Checkpoints are compact, and may name index files.
        CompactIndex = 3,
        /// Segments may have locator files.
        LocatorFiles = 3,
        /// A leader logs a delivery's count before the delivery.
        DeliveriesCountedAhead = 3,
        /// Entries and checkpoints may hold a message's retry time.
        RetryTimes = 5,
        /// The data directory may have the file of the audit trail.
        AuditFile = 6,
        /// The node may announce itself as RabbitMQ 4.
        RabbitMq4Version = 6,
        /// The journal has a watermark file.
        Watermark = 6,
        /// A recovering node lists the groups whose last entries may be lost.
        UnknownTails = 6,
        /// A snapshot may list messages that have no good copy.
        Placeholders = 6,
        /// Members exchange rosters.
        Rosters = 6,
        /// Members record and exchange the last membership that they applied.
        AppliedMembers = 6,
        /// A lease poll also carries the clock poll and lease offers.
        Beats = 6,
        /// A node reports a lease poll to the other nodes.
        ReportedPolls = 6,
        /// A reachability report names the peers to which its sender is reconnecting.
        ReconnectingPeers = 6,
        /// Consumers share pools of credit.
        CreditPools = 6,
        /// A leader slows down the publishers of other nodes.
        RemoteThrottling = 6,
        /// Nodes tell each other about their quiet clients.
        QuietClients = 6,
        /// A body crosses a link once for several deliveries.
        PackedDeliveries = 7,
        /// A message may have an amendment.
        Amendments = 7,
        /// A batch may undo a queue's mark that it was used.
        ForgottenUse = 7,
        /// Entries and checkpoints may hold the state that otherwise only a queue's leader knows.
        LeaderState = 8,
        /// A frame may leave out the bodies that its connection has carried for another group, and
        /// a snapshot may have more than eight chunks in flight.
        DistantLinks = 8,
        /// A node opens connections for a peer that cannot connect to it.
        ReverseConnections = 9,
        /// The queues count the overhead of new messages, and the limits that protect the disk
        /// include it.
        StoredSizes = 9,
        /// Nodes tell each other the addresses of their stream listeners.
        StreamAddresses = 9,
        /// A stream's stored offsets and publisher sequences are bounded by their bytes.
        ManyStreamReferences = 9,
        /// A stream's leader counts the messages from given offsets on.
        StreamCounts = 9,
        /// A session reports when a client settles deliveries that their queue has taken back.
        LostDeliveries = 10,
        /// A standalone node saves its transient messages at a stop, in case it grows next.
        SavedTransients = 10,
    }
}
