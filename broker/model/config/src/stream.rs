//! The settings of RabbitMQ's stream protocol.

use crate::macros::settings;

settings! {
    /// The settings of the stream protocol, other than those of its listeners.
    #[derive(Eq)]
    struct StreamSettings {
        /// The host that clients are told to dial.
        pub advertised_host: Option<String>,
        /// The port that clients without TLS are told to dial.
        pub advertised_port: Option<u16>,
        /// Replaces `advertised_host` for clients with TLS.
        pub advertised_tls_host: Option<String>,
        /// The port that clients with TLS are told to dial.
        pub advertised_tls_port: Option<u16>,
        /// The largest frame in bytes, if the key is given; 0 proposes no limit.
        pub frame_max: Option<u32>,
        /// The largest frame before a virtual host is open, if the key is given.
        pub initial_frame_max: Option<u32>,
        /// The proposed heartbeat interval.
        pub heartbeat_s: u16 = 60,
        /// EXTERNAL is offered even if `auth_mechanisms` lacks it.
        pub ssl_cert_login: bool,
        /// The most partitions of a new super stream.
        pub partitions_max: usize = 1000,
        /// The largest unpacked size of a sub-entry batch.
        pub batch_bytes_max: usize = 64 << 20,
    }
}
