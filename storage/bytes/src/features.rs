//! The table of features: what each version adds to the stored formats and to the peer messages.
//!
//! Code asks whether a named feature is on, and never compares a version with a number. The
//! feature's type says which version decides. `docs/internals/versions.md` explains the two.
//!
//! A node serves only at version 10 or later. An earlier feature has a row only while a reader, a
//! rule of replay or the migration of old data depends on it.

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
        /// Permissions and policies may use the patterns of PCRE.
        PcrePatterns = 2,
        /// Groups may be placed on some of the nodes.
        Placement = 4,
        /// The exchange types that RabbitMQ has as plugins may be declared.
        PluginExchanges = 5,
        /// Policies may delay retries.
        DelayedRetries = 5,
        /// Policies may deduplicate.
        Deduplication = 5,
        /// Federation links run.
        Federation = 5,
        /// Policies may have the keys and locators that RabbitMQ 4 adds.
        RabbitMq4PolicyKeys = 6,
        /// A queue keeps the settings that it was given when it was declared.
        GivenSettings = 6,
        /// A link verifies its server without a parameter in its URI.
        VerifiedLinks = 6,
        /// The metadata may hold MQTT sessions.
        StoredSessions = 6,
        /// The exchange `amq.rabbitmq.event` may exist.
        EventExchange = 6,
        /// A queue may outlive its owner until it has passed its messages on.
        EndingQueues = 7,
        /// A quorum queue may ignore a policy that has keys which it does not support.
        StrictPolicies = 7,
        /// Policies may dispatch by message keys and rates.
        MessageKeys = 7,
        /// A virtual host may have the limit `max-bytes`.
        VhostMaxBytes = 7,
        /// A queue may move to another group.
        QueueMoves = 8,
        /// Queues may behave as in RabbitMQ 4.3.
        RabbitMq43Queues = 8,
        /// The exchange types `x-recent-history` and `x-jms-topic` may be declared.
        HistoryAndJmsExchanges = 8,
        /// A virtual host may have more than 1,000 policies.
        ManyPolicies = 8,
        /// A quorum queue may get its replica count from `quorum_queue.initial_cluster_size`.
        InitialClusterSize = 8,
        /// The exchange `amq.rabbitmq.log` may exist.
        LogExchange = 8,
        /// The state machine refuses a declare in a virtual host with too many ending queues.
        BoundedEndingQueues = 9,
        /// A move's proposer chooses its target and reserves its space, and a restore keeps the
        /// queues of one group together.
        PlannedMoves = 9,
        /// A JMS selector may have a chain of `AND` or `OR` of any length, and up to 128 KiB.
        LongSelectors = 9,
        /// A durable queue keeps a message that cannot move on as stuck, unless it asks to drop it.
        KeptMessages = 10,
        /// A policy applies to a queue although it has keys that the queue's type does not support.
        PartialPolicies = 10,
        /// An auto-delete delayed exchange stays until its messages are due.
        AwaitedDelays = 10,
        /// A new queue avoids the groups whose majority is on drained nodes.
        UndrainedPlacement = 10,
        /// The metadata leader chooses the targets of all moving queues before any of them moves.
        DirectedMoves = 10,
        /// One command creates a virtual host and its default limits.
        VhostWithLimits = 10,
        /// The metadata records which definitions a start has imported.
        ImportedDefinitions = 10,
        /// The pattern of a policy that is set means what it means in RabbitMQ.
        RabbitMqPolicyPatterns = 10,
        /// An ending queue follows the policies of its former name, and counts towards no limit.
        EndedQueuePolicies = 11,
        /// A queue's leader decides on every delete, and lets pending dead letters arrive.
        ForwardingDeletes = 11,
        /// The message tools select stuck messages by their cause, also in all queues at once.
        StuckTools = 11,
        /// A conditional delete pauses the commits for its queue, and awaits the committed messages.
        OrderedCommits = 11,
        /// A restart keeps the delayed messages of a non-durable exchange, and their routes.
        DurableDelays = 11,
        /// A job's batch is refused at its commit if it would make its destination drop a message.
        RefusableJobs = 11,
        /// A shovel may give back the messages that it has set aside, without a failed delivery.
        GivenBackMessages = 11,
        /// A shovel may post to a URL.
        WebhookShovels = 11,
        /// The metadata records who has built each route.
        RouteAuthors = 11,
        /// A password that is set as a hash may keep the user's old password.
        KeptRotations = 11,
    }

    /// A feature that a node's own data version turns on. From then on the node refuses peers that
    /// lack the feature. The data version needs no lock, and is known before the metadata is.
    DataFeature by HasDataVersion::data_version {
        /// Other members can repair a store that does not open.
        PeerRepair = 3,
        /// A start checks that each log continues its checkpoint.
        LogContinuity = 3,
        /// The journal has a watermark file.
        Watermark = 6,
        /// Connections between nodes are encrypted without certificates, and a plain peer is
        /// refused.
        EncryptedPeers = 10,
        /// The log has the lines of waiting dead letters, with their obstacles.
        LetterLines = 11,
        /// A query to a peer has its name, and no field of a peer message has a second meaning.
        DistinctForms = 11,
    }
}
