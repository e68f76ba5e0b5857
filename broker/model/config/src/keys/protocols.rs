//! AMQP 1.0, MQTT, STOMP, WebSockets and the stream protocol.

use super::KeySpec;
use super::net::{
    CIPHERS, CRL_MODES, DEPTH, DEPTH_MAX, PASSWORD, REUSE, REVOCATION, TIME_MS_MAX, buffer_bytes,
};
use crate::Protocol::{self, Amqp, Mqtt, Stomp, Stream, WebAmqp, WebMqtt, WebStomp};
use crate::draft::Draft;
use crate::kind::Kind::{
    AddressOrNone, Bytes, Choice, Existing, Flag, Header, Int, IntOrInfinity, Ip, Listen, OneOf,
    Text,
};
use crate::{CertLogin, ProtocolSettings, SanKind, TlsVersion};

const U16: u64 = u16::MAX as u64;
const I32: u64 = i32::MAX as u64;
const U32: u64 = u32::MAX as u64;
const PACKET_BYTES_MAX: u64 = 512 << 20;

fn of(draft: &mut Draft, protocol: Protocol) -> &mut ProtocolSettings {
    draft.protocols.of_mut(protocol)
}

fn enable(draft: &mut Draft, protocol: Protocol, on: bool) {
    draft.explicit.plugins.insert(protocol, on);
    if on {
        draft.protocols.enable(protocol);
    }
}

fn client_id_from(draft: &mut Draft, field: CertLogin) {
    draft.protocols.mqtt.client_id_from_certificate = true;
    draft.protocols.mqtt.client_id_name.0 = field;
}

/// Builds a table from `"parts" "of the key" = "default", kind, meaning;`.
macro_rules! keys {
    ($($($part:literal)+ = $default:literal, $kind:expr, $meaning:expr;)*) => {
        &[$(KeySpec::used(concat!($($part),+), $default, $kind, $meaning),)*]
    };
}

/// The keys of every optional protocol.
macro_rules! service {
    ($key:literal, $p:expr) => { keys! {
        "leveret.plugins." $key = "false", Flag(|c, on| enable(c, $p, on)),
            "Enables the plugin, which opens its [default port](../clients/protocols.md#listeners).";
        $key ".proxy_protocol" = "false", Flag(|c, on| of(c, $p).proxy_protocol = on),
            "Every connection must begin with a PROXY header.";
        $key ".max_connections" = "infinity",
            IntOrInfinity(0, u64::MAX, "connections", |c, n| of(c, $p).connections_max = n),
            "Open connections of this protocol on the node. They also count for `connection_max`.";
    }};
}

/// The keys of a protocol directly on TCP.
macro_rules! socket {
    ($key:literal, $p:expr) => { keys! {
        $key ".listeners.tcp.$name" = "",
            Listen(|c, at| of(c, $p).endpoints[0].listed.get_or_insert_default().push(at)),
            "A listener without TLS. A port alone listens on every interface.";
        $key ".listeners.tcp" = "",
            Choice(&[("none", |c| of(c, $p).endpoints[0].listed = Some(Vec::new()))]),
            "No listener without TLS.";
        $key ".listeners.ssl.$name" = "",
            Listen(|c, at| of(c, $p).endpoints[1].listed.get_or_insert_default().push(at)),
            "A listener with TLS, which uses `ssl_options`.";
        $key ".listeners.ssl" = "",
            Choice(&[("none", |c| of(c, $p).endpoints[1].listed = Some(Vec::new()))]),
            "No listener with TLS.";
        $key ".tcp_listen_options.backlog" = "128",
            Int(0, I32, "connections", |c, n| of(c, $p).tcp.backlog = n as u32),
            "Connections that may wait to be accepted.";
        $key ".tcp_listen_options.nodelay" = "true", Flag(|c, on| of(c, $p).tcp.nodelay = on),
            "TCP_NODELAY.";
        $key ".tcp_listen_options.keepalive" = "false", Flag(|c, on| of(c, $p).tcp.keepalive = on),
            "SO_KEEPALIVE.";
        $key ".tcp_listen_options.sndbuf" = "",
            Int(0, I32, "bytes", |c, n| of(c, $p).tcp.send_buffer_bytes = buffer_bytes(n)),
            "SO_SNDBUF.";
        $key ".tcp_listen_options.recbuf" = "",
            Int(0, I32, "bytes", |c, n| of(c, $p).tcp.receive_buffer_bytes = buffer_bytes(n)),
            "SO_RCVBUF.";
    }};
}

/// The keys of a protocol with its own rules for logins.
macro_rules! login {
    ($key:literal, $p:expr) => {
        keys! {
            $key ".login_timeout" = "",
                Int(1, TIME_MS_MAX, "milliseconds", |c, n| of(c, $p).login_timeout_ms = Some(n)),
                "Replaces `handshake_timeout`.";
            $key ".default_user" = "", Text(|c, text| of(c, $p).anonymous_user = Some(text)),
                "Replaces `anonymous_login_user`.";
            $key ".default_pass" = "", Text(|c, text| of(c, $p).anonymous_password = Some(text)),
                "Replaces `anonymous_login_pass`.";
        }
    };
}

/// The address of a WebSocket listener.
macro_rules! endpoint {
    ($key:literal, $p:expr, $at:literal) => { keys! {
        $key ".port" = "",
            Int(0, U16, "a port", |c, n| of(c, $p).endpoints[$at].port = Some(n as u16)),
            "Opens a WebSocket listener.";
        $key ".ip" = "", Ip(|c, ip| of(c, $p).endpoints[$at].ip = Some(ip)),
            "The listener's interface; see `leveret.plugins.all_interfaces`.";
        $key ".listener" = "",
            AddressOrNone(|c, at| of(c, $p).endpoints[$at].listed = Some(Vec::from_iter(at))),
            "Replaces the interface and the port.";
        $key ".backlog" = "", Int(0, I32, "connections", |c, n| of(c, $p).tcp.backlog = n as u32),
            "Connections that may wait to be accepted.";
    }};
}

/// The other keys of a protocol over WebSockets.
macro_rules! web {
    (@version $key:literal, $p:expr, $version:expr) => {
        |c| of(c, $p).tls.limits.allow_version(concat!($key, ".ssl.versions"), $version)
    };
    ($key:literal, $p:expr) => { keys! {
        $key ".ws_path" = "/ws", Text(|c, text| of(c, $p).path = text), "The path of the WebSocket.";
        $key ".allow_origins" = "", Choice(&[("none", |c| of(c, $p).origins.clear())]),
            "No list of origins, so pages of every origin may connect.";
        $key ".allow_origins.$name" = "", Text(|c, text| of(c, $p).origins.push(text)),
            "An origin whose pages may connect; all when not given.";
        $key ".hsts.policy" = "", Header(|c, text| of(c, $p).hsts_policy = Some(text)),
            "The `Strict-Transport-Security` header.";
        $key ".ws_opts.max_frame_size" = "infinity",
            IntOrInfinity(1, u64::MAX, "bytes", |c, n| of(c, $p).frame_bytes_max = n),
            "The largest WebSocket frame. The limits of the protocol inside always apply.";
        $key ".ssl.certfile" = "", Existing(|c, path| of(c, $p).tls.cert_file = Some(path)),
            "The listener's certificate. Without one, the listener uses `ssl_options`.";
        $key ".ssl.keyfile" = "", Existing(|c, path| of(c, $p).tls.key_file = Some(path)),
            "The certificate's private key.";
        $key ".ssl.password" = "",
            Text(|c, text| of(c, $p).tls.files.password = Some(text)), PASSWORD;
        $key ".ssl.cacertfile" = "", Existing(|c, path| of(c, $p).tls.ca_file = Some(path)),
            "The authorities of client certificates.";
        $key ".ssl.verify" = "", OneOf(&["verify_none", "verify_peer"], |c, mode| {
            of(c, $p).has_own_verify = true;
            of(c, $p).tls.verify_peer = mode == "verify_peer";
        }), "Whether clients are asked for a certificate.";
        $key ".ssl.fail_if_no_peer_cert" = "", Flag(|c, on| of(c, $p).tls.require_peer_cert = on),
            "Whether clients without a certificate are refused.";
        $key ".ssl.crl_check" = "",
            OneOf(CRL_MODES, |c, mode| of(c, $p).tls.files.crl_check = Some(mode.into())),
            REVOCATION;
        $key ".ssl.reuse_sessions" = "",
            Flag(|c, on| of(c, $p).tls.limits.reuses_sessions = Some(on)), REUSE;
        $key ".ssl.depth" = "",
            Int(0, DEPTH_MAX, "certificates", |c, n| of(c, $p).tls.limits.depth = Some(n)), DEPTH;
        $key ".ssl.ciphers.$cipher" = "",
            Text(|c, text| of(c, $p).tls.limits.allow_ciphers(concat!($key, ".ssl.ciphers"), &text)),
            CIPHERS;
        $key ".ssl.versions.$version" = "", Choice(&[
            ("tlsv1.3", web!(@version $key, $p, Some(TlsVersion::V1_3))),
            ("tlsv1.2", web!(@version $key, $p, Some(TlsVersion::V1_2))),
            ("tlsv1.1", web!(@version $key, $p, None)),
            ("tlsv1", web!(@version $key, $p, None)),
        ]), "TLS versions to offer. Those before 1.2 are never offered.";
    }};
}

const AMQP: &[KeySpec] = keys! {
    "anonymous_login_user" = "guest", Text(|c, text| c.protocols.anonymous_user = text),
        "The user of [clients without credentials](../clients/protocols.md#logins); `none` refuses them.";
    "anonymous_login_pass" = "guest", Text(|c, text| c.protocols.anonymous_password = text),
        "That user's password.";
    "amqp1_0.default_user" = "", Text(|c, text| of(c, Amqp).anonymous_user = Some(text)),
        "Replaces `anonymous_login_user`.";
    "amqp1_0.default_vhost" = "", Text(|c, text| c.protocols.amqp10.default_vhost = Some(text)),
        "The virtual host of a client that names none; `default_vhost` when not given.";
    "session_max_per_connection" = "64",
        Int(1, U16, "sessions", |c, n| c.protocols.amqp10.session_max = n as u16),
        "Sessions of an AMQP 1.0 connection.";
    "link_max_per_session" = "256",
        Int(1, U32, "links", |c, n| c.protocols.amqp10.link_max = n as u32),
        "Links of an AMQP 1.0 session.";
    "max_link_credit" = "2048",
        Int(1, I32, "messages", |c, n| c.protocols.amqp10.link_credit = n as u32),
        "The credit of an AMQP 1.0 publisher.";
    "max_incoming_window" = "4096",
        Int(1, I32, "frames", |c, n| c.protocols.amqp10.incoming_window = n as u32),
        "The incoming window of an AMQP 1.0 session.";
    "deprecated_features.permit.amqp_address_v1" = "true",
        Flag(|c, on| c.protocols.amqp10.permits_v1_addresses = on),
        "Whether AMQP 1.0 clients may use the addresses of RabbitMQ 3.";
};

const PLUGINS: &[KeySpec] = keys! {
    "leveret.plugins.all_interfaces" = "false", Flag(|c, on| {
        c.explicit.all_interfaces = true;
        c.protocols.all_interfaces = on;
    }),
        "An enabled MQTT, STOMP, stream or WebSocket plugin listens on all interfaces instead of loopback, unless its keys name one. The default of `rabbitmq-server` is `true`.";
};

/// Stored sessions are bound to this exchange.
const MQTT_EXCHANGE: KeySpec = KeySpec::used(
    "mqtt.exchange",
    "amq.topic",
    Text(|c, text| c.protocols.mqtt.exchange = text),
    "The topic exchange of all MQTT messages.",
)
.with_restart();

const MQTT: &[KeySpec] = keys! {
    "mqtt.allow_anonymous" = "true", Flag(|c, on| of(c, Mqtt).allows_anonymous = on),
        "Whether a client may connect without credentials.";
    "mqtt.ssl_cert_login" = "false", Flag(|c, on| c.protocols.mqtt.ssl_cert_login = on),
        "A client without credentials logs in with its certificate.";
    "mqtt.ssl_cert_client_id_from" = "", Choice(&[
        ("distinguished_name", |c| client_id_from(c, CertLogin::DistinguishedName)),
        ("subject_alternative_name", |c| client_id_from(c, CertLogin::SubjectAltName)),
    ]), "The name in a client's certificate that its client id must equal.";
    "mqtt.ssl_cert_login_san_type" = "dns", Choice(&[
        ("dns", |c| c.protocols.mqtt.client_id_name.1 = SanKind::Dns),
        ("ip", |c| c.protocols.mqtt.client_id_name.1 = SanKind::Ip),
        ("email", |c| c.protocols.mqtt.client_id_name.1 = SanKind::Email),
        ("uri", |c| c.protocols.mqtt.client_id_name.1 = SanKind::Uri),
        ("other_name", |c| c.protocols.mqtt.client_id_name.1 = SanKind::Other),
    ]), "The kind of the alternative name that holds the client id.";
    "mqtt.ssl_cert_login_san_index" = "0",
        Int(0, 1000, "an index", |c, n| c.protocols.mqtt.client_id_name.2 = n as usize),
        "Which name of that kind, from 0.";
    "mqtt.vhost" = "/", Text(|c, text| c.protocols.mqtt.vhost = text),
        "The virtual host of a client that names none.";
    "mqtt.sparkplug" = "false", Flag(|c, on| c.protocols.mqtt.sparkplug = on),
        "A topic that starts with `spBv1.0/` has a routing key that starts with `spBv1___0.`.";
    "mqtt.prefetch" = "10", Int(0, U16, "messages", |c, n| c.protocols.mqtt.prefetch = n as u16),
        "Unacknowledged deliveries of a client; 0 is 65535.";
    "mqtt.ignore_colons_in_username" = "false",
        Flag(|c, on| c.protocols.mqtt.ignores_colons_in_username = on),
        "A user name such as `a:b` names no virtual host. RabbitMQ has it only in `advanced.config`.";
    "mqtt.disconnect_on_unauthorized" = "true",
        Flag(|c, on| c.protocols.mqtt.disconnect_on_unauthorized = on),
        "Whether a refused operation ends the connection.";
    "mqtt.durable_queue_type" = "classic", Choice(&[
        ("classic", |c| c.protocols.mqtt.quorum_queues = false),
        ("quorum", |c| c.protocols.mqtt.quorum_queues = true),
    ]), "The queue type of lasting sessions. Both types are replicated.";
    "mqtt.subscription_ttl" = "", IntOrInfinity(0, U32 * 1000, "milliseconds", |c, n| {
        c.protocols.mqtt.max_session_expiry_s = n.map_or(U32, |ms| ms.div_ceil(1000)) as u32;
        c.protocols.mqtt.keeps_sessions_with_messages = false;
    }), "The older name of `mqtt.max_session_expiry_interval_seconds`.";
    "mqtt.max_session_expiry_interval_seconds" = "", IntOrInfinity(0, U32, "seconds", |c, n| {
        c.protocols.mqtt.max_session_expiry_s = n.unwrap_or(U32) as u32;
        c.protocols.mqtt.keeps_sessions_with_messages = false;
    }), "The longest time for which a session outlasts its connection. Unless the key is set, an \
         empty session ends after a day, and one that has messages stays.";
    "mqtt.mailbox_soft_limit" = "200",
        Int(0, U32, "messages", |c, n| c.protocols.mqtt.mailbox_soft_limit = n as u32),
        "Messages that may wait for a slow QoS 0 subscriber with a clean session. It is raised \
         to at least 100,000, and 0 is unlimited.";
    "mqtt.max_packet_size_unauthenticated" = "65536", Bytes(1, PACKET_BYTES_MAX, |c, n| {
        c.protocols.mqtt.max_packet_size_unauthenticated = n as u32;
    }), "The largest CONNECT packet.";
    "mqtt.max_packet_size_authenticated" = "16777216", Bytes(1, PACKET_BYTES_MAX, |c, n| {
        c.protocols.mqtt.max_packet_size_authenticated = n as u32;
    }), "The largest packet after the login.";
    "mqtt.topic_alias_maximum" = "16",
        Int(0, U16, "aliases", |c, n| c.protocols.mqtt.topic_alias_maximum = n as u16),
        "Topic aliases of a client.";
    "mqtt.retained_message_store.max_messages" = "100000",
        IntOrInfinity(0, u64::MAX, "messages", |c, n| {
            c.protocols.mqtt.retained_max_messages = n.unwrap_or(u64::MAX);
        }), "The number of retained messages.";
    "mqtt.retained_message_store.max_size_bytes" = "67108864",
        IntOrInfinity(0, u64::MAX, "bytes", |c, n| {
            c.protocols.mqtt.retained_max_bytes = n.unwrap_or(u64::MAX);
        }), "The size of all retained messages.";
};

const STOMP: &[KeySpec] = keys! {
    "stomp.ssl_cert_login" = "false", Flag(|c, on| c.protocols.stomp.ssl_cert_login = on),
        "A client without credentials logs in with its certificate.";
    "stomp.implicit_connect" = "false", Flag(|c, on| c.protocols.stomp.implicit_connect = on),
        "A client may leave out CONNECT, and then logs in without credentials.";
    "stomp.default_vhost" = "/", Text(|c, text| c.protocols.stomp.default_vhost = text),
        "The virtual host of a client without a `host` header.";
    "stomp.default_topic_exchange" = "amq.topic",
        Text(|c, text| c.protocols.stomp.topic_exchange = text),
        "The exchange of `/topic/` destinations.";
    "stomp.default_nack_requeue" = "true", Flag(|c, on| c.protocols.stomp.nack_requeues = on),
        "Whether NACK without a `requeue` header requeues.";
    "stomp.trailing_lf" = "true", Flag(|c, on| c.protocols.stomp.ends_frames_with_lf = on),
        "A line feed follows each frame. RabbitMQ has it only in `advanced.config`.";
    "stomp.hide_server_info" = "false", Flag(|c, on| c.protocols.stomp.hide_server_info = on),
        "CONNECTED has no `server` header.";
    "stomp.max_frame_size_unauthenticated" = "65536", Bytes(1, PACKET_BYTES_MAX, |c, n| {
        c.protocols.stomp.max_frame_size_unauthenticated = n as u32;
    }), "The largest frame before the login.";
    "stomp.max_frame_size" = "4194304",
        Bytes(1, PACKET_BYTES_MAX, |c, n| c.protocols.stomp.max_frame_size = n as u32),
        "The largest frame after the login.";
    "web_stomp.ws_frame" = "text", Choice(&[
        ("text", |c| c.protocols.stomp.binary_frames = false),
        ("binary", |c| c.protocols.stomp.binary_frames = true),
    ]), "The type of WebSocket messages. Frames that are not UTF-8 are always sent as binary.";
    "web_stomp.use_http_auth" = "false", Flag(|c, on| c.protocols.stomp.use_http_auth = on),
        "A client logs in with the credentials of its HTTP request. With `rabbitmq-3`, those of CONNECT come first.";
    "web_stomp.port" = "",
        Int(0, U16, "a port", |c, n| of(c, WebStomp).endpoints[0].port = Some(n as u16)),
        "The older name of `web_stomp.tcp.port`.";
};

const STREAM: &[KeySpec] = keys! {
    "stream.advertised_host" = "", Text(|c, text| c.protocols.stream.advertised_host = Some(text)),
        "The host that clients are told to dial. The default is the address that the client reached, or the destination in its PROXY header. With TLS or under `rabbitmq-server`, a remote client without that header gets the host in the node's name.";
    "stream.advertised_port" = "",
        Int(1, U16, "a port", |c, n| c.protocols.stream.advertised_port = Some(n as u16)),
        "The port that clients without TLS are told to dial. The default is the port that the client reached, or that in its PROXY header.";
    "stream.advertised_tls_host" = "",
        Text(|c, text| c.protocols.stream.advertised_tls_host = Some(text)),
        "Replaces `stream.advertised_host` for clients with TLS.";
    "stream.advertised_tls_port" = "",
        Int(1, U16, "a port", |c, n| c.protocols.stream.advertised_tls_port = Some(n as u16)),
        "The port that clients with TLS are told to dial.";
    "stream.frame_max" = "", Int(0, U32, "bytes", |c, n| c.protocols.stream.frame_max = Some(n as u32)),
        "The largest frame of a client. By default the node proposes 1 MiB but accepts 128 MiB, because some clients ignore the proposal. With 0, it proposes no limit.";
    "stream.initial_frame_max" = "", Int(1, PACKET_BYTES_MAX, "bytes", |c, n| {
        c.protocols.stream.initial_frame_max = Some(n as u32);
    }), "The largest frame before a virtual host is open. The default is 8192, or 131072 if a backend accepts tokens.";
    "stream.heartbeat" = "60", Int(0, U16, "seconds", |c, n| c.protocols.stream.heartbeat_s = n as u16),
        "The heartbeat interval that the node proposes. The client decides.";
    "stream.ssl_cert_login" = "false", Flag(|c, on| c.protocols.stream.ssl_cert_login = on),
        "A client may log in with its certificate even if `auth_mechanisms` lacks `EXTERNAL`.";
    "stream.max_super_stream_partitions" = "1000", IntOrInfinity(0, U32, "partitions", |c, n| {
        c.protocols.stream.partitions_max = n.unwrap_or(U32) as usize;
    }), "The partitions of a new super stream.";
    "stream.max_uncompressed_sub_entry_batch_size" = "67108864",
        Bytes(1, U32, |c, n| c.protocols.stream.batch_bytes_max = n as usize),
        "The unpacked size of a sub-entry batch. `max_message_size` limits it too.";
};

pub(super) const TABLES: &[&[KeySpec]] = &[
    AMQP,
    PLUGINS,
    service!("web_amqp", WebAmqp),
    endpoint!("web_amqp.tcp", WebAmqp, 0),
    endpoint!("web_amqp.ssl", WebAmqp, 1),
    web!("web_amqp", WebAmqp),
    service!("mqtt", Mqtt),
    socket!("mqtt", Mqtt),
    login!("mqtt", Mqtt),
    &[MQTT_EXCHANGE],
    MQTT,
    service!("web_mqtt", WebMqtt),
    endpoint!("web_mqtt.tcp", WebMqtt, 0),
    endpoint!("web_mqtt.ssl", WebMqtt, 1),
    web!("web_mqtt", WebMqtt),
    service!("stomp", Stomp),
    socket!("stomp", Stomp),
    login!("stomp", Stomp),
    STOMP,
    service!("web_stomp", WebStomp),
    endpoint!("web_stomp.tcp", WebStomp, 0),
    endpoint!("web_stomp.ssl", WebStomp, 1),
    web!("web_stomp", WebStomp),
    service!("stream", Stream),
    socket!("stream", Stream),
    STREAM,
];
