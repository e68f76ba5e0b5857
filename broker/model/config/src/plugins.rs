//! The settings of the event exchange, the message interceptors and the shovels.

use std::collections::BTreeMap;

use crate::macros::settings;

settings! {
    /// Whether and where a node creates `amq.rabbitmq.event`.
    #[derive(Eq)]
    struct EventExchangeSettings {
        /// The node creates the exchange at its start.
        pub enabled: bool,
        /// The exchange's virtual host.
        pub vhost: String,
        /// Events are AMQP 1.0 messages.
        pub is_amqp10: bool,
    }

    /// The headers that the node adds to messages.
    struct Interceptors {
        /// The timestamp interceptor, if it is on, and whether it overwrites a publisher's values.
        pub timestamp: Option<bool>,
        /// The same for the interceptor that names the routing node.
        pub routing_node: Option<bool>,
        /// A delivery gets the time at which the node sends it.
        pub stamps_deliveries: bool,
        /// A message from MQTT gets its publisher's client id.
        pub annotates_mqtt_client_ids: bool,
    }

    /// The settings of shovels.
    struct ShovelSettings {
        /// The Erlang term of each static shovel, by name.
        pub static_terms: BTreeMap<String, String>,
        /// The default of a shovel's `src-predeclared` and `dest-predeclared`.
        pub is_predeclared: bool,
    }
}
