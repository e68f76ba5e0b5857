//! The table of the differences between the modes of `leveret.compatibility`.
//!
//! Code reads a named row of its node's [`Compatibility`], and never compares a mode's name or
//! version. `docs/reference/compatibility.md` describes the rows for users.

use crate::dispatch::TimeoutAction::{self, Cancel, Close};
use crate::model::{QueueInfo, QueueType};
use crate::state::Topology;
use crate::{RABBITMQ_4_VERSION, RABBITMQ_VERSION};

/// The priorities, the order and the delivery counts of a quorum queue. A queue keeps the rules
/// with which it was declared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuorumRules {
    /// No priorities and no default delivery limit. A requeued message returns to its position.
    RabbitMq3,
    /// Two priorities, and a default limit for which every requeue counts. Requeues go first.
    RabbitMq42,
    /// As `RabbitMq42`, but there are 32 strict priorities, and only failed deliveries count.
    RabbitMq43,
}

impl QuorumRules {
    /// The rules of a queue. Classic queues and streams have `RabbitMq3`.
    pub fn of(queue: &QueueInfo) -> QuorumRules {
        let marks = queue.marks;
        match (marks.is_rabbitmq_4, marks.is_rabbitmq_43) {
            (false, _) => QuorumRules::RabbitMq3,
            (true, false) => QuorumRules::RabbitMq42,
            (true, true) => QuorumRules::RabbitMq43,
        }
    }

    /// Whether a requeue counts towards the delivery limit only if the delivery has failed.
    /// Deliveries then have `x-acquired-count`, which counts all requeues.
    pub fn counts_only_failures(self) -> bool {
        self == QuorumRules::RabbitMq43
    }
}

/// Defines [`Compatibility`] from rows that have one value for each mode.
macro_rules! table {
    ($($(#[$doc:meta])* $row:ident: $kind:ty = [$v3:expr, $v42:expr, $v43:expr],)*) => {
        /// The behaviour of one mode.
        #[derive(Debug, PartialEq, Eq)]
        #[allow(clippy::struct_excessive_bools, reason = "each is an independent row")]
        pub struct Compatibility {
            $($(#[$doc])* pub $row: $kind,)*
        }

        impl Compatibility {
            /// The default mode.
            pub const RABBITMQ_3: &Compatibility = &Compatibility { $($row: $v3,)* };
            /// The mode that follows RabbitMQ 4.2.
            pub const RABBITMQ_42: &Compatibility = &Compatibility { $($row: $v42,)* };
            /// The mode that follows RabbitMQ 4.3.
            pub const RABBITMQ_43: &Compatibility = &Compatibility { $($row: $v43,)* };
        }
    };
}

table! {
    /// The value of `leveret.compatibility`.
    name: &'static str = ["rabbitmq-3", "rabbitmq-4", "rabbitmq-4.3"],
    /// The releases of RabbitMQ whose users should choose the mode.
    series: &'static str = ["3", "4", "4.3"],
    /// The version that clients, tools and exports see.
    version: &'static str = [RABBITMQ_VERSION, RABBITMQ_4_VERSION, "4.3.6"],
    /// The rules of a new quorum queue. With any but `RabbitMq3`, a new queue of any type also
    /// ignores the policies that have a key of another type.
    quorum_rules: QuorumRules =
        [QuorumRules::RabbitMq3, QuorumRules::RabbitMq42, QuorumRules::RabbitMq43],
    /// The default result of a consumer timeout in a quorum queue.
    quorum_timeout: Option<TimeoutAction> = [Some(Close), Some(Close), Some(Cancel)],
    /// The same in a classic queue or a stream. With `None`, its deliveries have no timeout.
    classic_timeout: Option<TimeoutAction> = [Some(Close), Some(Close), None],
    /// A passive declare needs one of the three permissions on its queue or exchange.
    checks_passive_declares: bool = [false, false, true],
    /// A passive declare restarts the `x-expires` timer of a quorum queue.
    passive_declares_renew_quorum_queues: bool = [true, false, false],
    /// An unknown exchange type closes the channel with 406, and not the connection with 503.
    unknown_types_close_channels: bool = [false, true, true],
    /// A declare may have `x-queue-type: undefined`, `min-masters`, and digits for some numbers.
    has_lenient_arguments: bool = [false, true, true],
    /// Refusals have the [texts](crate::wording) of RabbitMQ 4.
    has_reworded_texts: bool = [false, true, true],
    /// A dead letter with a new routing key keeps its `CC` header.
    keeps_cc_of_dead_letters: bool = [false, true, true],
    /// A dead letter's `x-death` is replaced if it is not a list.
    replaces_invalid_x_death: bool = [false, true, true],
    /// A direct reply takes a delivery tag, and the firehose names its address as a queue.
    treats_replies_as_deliveries: bool = [false, true, true],
    /// The queue of an AMQP 1.0 dynamic source or target is named `amq.dyn-`, not `amq.gen-`.
    names_dynamic_queues: bool = [false, true, true],
    /// The deletion of a queue closes the AMQP 1.0 links that have sent to it, and a link to a
    /// reply address without a consumer is refused.
    detaches_senders_of_deleted_queues: bool = [false, true, true],
    /// An AMQP 1.0 management request with an unknown field gets 400.
    refuses_unknown_fields: bool = [false, true, true],
    /// A STOMP subscription without a prefetch count has that of the one before it.
    stomp_inherits_prefetch: bool = [false, true, true],
    /// A transient STOMP message has no delivery mode, and mode 1 is shown as `persistent:1`.
    stomp_has_raw_delivery_mode: bool = [false, true, true],
    /// A STOMP ACK with a well-formed but unknown id gets RabbitMQ 4's error.
    stomp_parses_unknown_ids: bool = [false, true, true],
    /// With `web_stomp.use_http_auth`, the login of the HTTP request replaces that of CONNECT.
    stomp_prefers_http_login: bool = [false, true, true],
    /// A size such as `2G` in one of RabbitMQ's keys is a power of 1000.
    has_decimal_units: bool = [false, true, true],
    /// Listings and exports show the type of each queue, and the default of each virtual host.
    shows_queue_types: bool = [false, true, true],
    /// The HTTP API shows a quorum queue's `delivery_limit`.
    shows_delivery_limit: bool = [false, true, true],
    /// The HTTP API deletes a shovel that does not exist with 204, not 404.
    deletes_missing_shovels: bool = [false, true, true],
    /// The health check of protocols reports the missing ones as a list, even if there is one.
    lists_missing_protocols: bool = [false, true, true],
    /// The stream protocol lists the command ResolveOffsetSpec.
    lists_resolve_offset_spec: bool = [false, false, true],
    /// StreamStats has `committed_offset`, and `stream_status` has `committed_chunk_id`.
    shows_committed_offset: bool = [false, false, true],
    /// A JSON log line has RabbitMQ's fields alone, and not also `timestamp`, `fields` and `target`.
    has_flat_json_log: bool = [false, true, true],
    /// How many of the sets of feature flags, those of 3.13, 4.2 and 4.3, tools see.
    feature_flag_sets: usize = [1, 2, 3],
}

impl Compatibility {
    /// The values of `leveret.compatibility`.
    pub const NAMES: &[&str] = &[
        Self::RABBITMQ_3.name,
        Self::RABBITMQ_42.name,
        Self::RABBITMQ_43.name,
    ];

    /// The mode with this name, or the default one.
    pub fn named(name: &str) -> &'static Compatibility {
        let mut modes = [Self::RABBITMQ_42, Self::RABBITMQ_43].into_iter();
        modes
            .find(|mode| mode.name == name)
            .unwrap_or(Self::RABBITMQ_3)
    }

    /// The mode that is nearest to a version of RabbitMQ, such as `4.3.0-rc.1`.
    pub fn of_version(version: &str) -> &'static Compatibility {
        let parts = version.split(|c: char| !c.is_ascii_digit());
        let mut numbers = parts.filter_map(|digits| digits.parse::<u32>().ok());
        match (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) {
            (0..=3, _) => Self::RABBITMQ_3,
            (4, 0..=2) => Self::RABBITMQ_42,
            _ => Self::RABBITMQ_43,
        }
    }

    /// The result of a consumer timeout in `queue`, or `None` if its deliveries have no timeout.
    pub fn timeout_action(&self, topology: &Topology, queue: &QueueInfo) -> Option<TimeoutAction> {
        let dispatch = topology.dispatch(queue);
        match queue.kind {
            _ if dispatch.has_timeout_action => Some(dispatch.timeout_action),
            QueueType::Quorum => self.quorum_timeout,
            QueueType::Classic | QueueType::Stream => self.classic_timeout,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Compatibility as Mode;

    #[test]
    fn version_selects_the_nearest_mode() {
        for (mode, versions) in [
            (Mode::RABBITMQ_3, ["", "3.8.2", "unknown"]),
            (Mode::RABBITMQ_42, ["4", "4.0.9", "4.2.0+beta.3"]),
            (Mode::RABBITMQ_43, ["4.3.0-rc.1", "4.10.0", "5.0.0"]),
        ] {
            assert_eq!(versions.map(Mode::of_version), [mode; 3]);
            assert_eq!(Mode::of_version(mode.version), mode);
            assert_eq!(Mode::named(mode.name), mode);
        }
    }
}
