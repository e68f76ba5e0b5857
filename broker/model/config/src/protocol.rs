//! The kinds of client listeners.

/// A protocol, directly on TCP or over WebSockets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    /// AMQP 0-9-1 or 1.0, as the client's protocol header says.
    Amqp,
    /// MQTT.
    Mqtt,
    /// STOMP.
    Stomp,
    /// MQTT over WebSockets.
    WebMqtt,
    /// STOMP over WebSockets.
    WebStomp,
    /// AMQP over WebSockets.
    WebAmqp,
    /// RabbitMQ's stream protocol.
    Stream,
}

impl Protocol {
    /// The protocols that listen only if a plugin or a key asks for it.
    pub const OPTIONAL: [Self; 6] = [
        Self::Mqtt,
        Self::Stomp,
        Self::WebMqtt,
        Self::WebStomp,
        Self::WebAmqp,
        Self::Stream,
    ];

    pub(crate) fn default_port(self) -> u16 {
        self.facts().3
    }

    /// The plugin, the names of a listener without and with TLS, and the default port.
    const fn facts(self) -> (&'static str, &'static str, &'static str, u16) {
        match self {
            Self::Amqp => ("rabbitmq_amqp1_0", "amqp", "amqp/ssl", 5672),
            Self::Mqtt => ("rabbitmq_mqtt", "mqtt", "mqtt/ssl", 1883),
            Self::Stomp => ("rabbitmq_stomp", "stomp", "stomp/ssl", 61613),
            Self::Stream => ("rabbitmq_stream", "stream", "stream/ssl", 5552),
            Self::WebAmqp => (
                "rabbitmq_web_amqp",
                "http/web-amqp",
                "https/web-amqp",
                15678,
            ),
            Self::WebMqtt => (
                "rabbitmq_web_mqtt",
                "http/web-mqtt",
                "https/web-mqtt",
                15675,
            ),
            Self::WebStomp => (
                "rabbitmq_web_stomp",
                "http/web-stomp",
                "https/web-stomp",
                15674,
            ),
        }
    }

    /// The name of RabbitMQ's plugin.
    pub fn plugin(self) -> &'static str {
        self.facts().0
    }

    /// The optional protocol of a plugin.
    pub fn of_plugin(name: &str) -> Option<Self> {
        Self::OPTIONAL
            .into_iter()
            .find(|protocol| protocol.plugin() == name)
    }

    /// The first word of the protocol's keys.
    pub fn key(self) -> &'static str {
        self.plugin().trim_start_matches("rabbitmq_")
    }

    /// RabbitMQ's name for a listener.
    pub fn listener(self, tls: bool) -> &'static str {
        if tls { self.facts().2 } else { self.facts().1 }
    }

    /// The protocol of the listener with this name, if it serves clients of queues.
    pub fn of_listener(name: &str) -> Option<Self> {
        let mut all = Self::OPTIONAL.into_iter().chain([Self::Amqp]);
        all.find(|protocol| protocol.listener(false) == name || protocol.listener(true) == name)
    }

    /// The protocol without WebSockets.
    pub fn carried(self) -> Self {
        match self {
            Self::WebMqtt => Self::Mqtt,
            Self::WebStomp => Self::Stomp,
            Self::WebAmqp => Self::Amqp,
            other => other,
        }
    }

    /// Whether the protocol runs over WebSockets.
    pub fn is_web(self) -> bool {
        self.carried() != self
    }

    /// Whether the keys that start with the word `family` apply to this protocol.
    pub(crate) fn has_keys_in(self, family: &str) -> bool {
        [self.key(), self.carried().key()].contains(&family)
    }
}
