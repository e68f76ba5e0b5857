//! Listeners, sockets and TLS.

use super::KeySpec;
use crate::draft::Draft;
use crate::kind::Kind;
use crate::{CertLogin, SanKind, TlsVersion};

/// A day: longer than any timeout that is meant.
pub(super) const TIME_MS_MAX: u64 = 86_400_000;

pub(super) const DEPTH_MAX: u64 = 255;
pub(super) const DEPTH: &str = "Intermediate certificates that a client's chain may have.";
pub(super) const CIPHERS: &str = "A [cipher suite](../operate/tls.md#versions-and-cipher-suites) to offer, by its OpenSSL or IANA name. Only the listed ones are offered.";
pub(super) const PASSWORD: &str = "The password of the private key, if it is encrypted.";
pub(super) const REVOCATION: &str = "Which of a peer's certificates are checked against [revocation lists](../operate/tls.md#revocation-lists); none when not given.";
pub(super) const CRL_MODES: &[&str] = &["true", "peer", "best_effort", "false"];

pub(super) const REUSE: &str = "Whether clients may [resume](../operate/tls.md#resumed-sessions) a TLS session; they may when not given.";
pub(super) const SERVER_DEPTH: &str = "Intermediate certificates that the server's chain may have.";
pub(super) const ONLY_CA_FILE: &str = "Give the certificates with `cacertfile`.";
pub(super) const VERSION_NAMES: &[&str] = &["tlsv1.3", "tlsv1.2", "tlsv1.1", "tlsv1", "sslv3"];

/// The keys below `$prefix` that limit the client whose settings are `$tls` of the draft `$draft`.
macro_rules! client_limits {
    ($prefix:literal, |$draft:ident| $tls:expr) => {{
        use $crate::keys::net::{CIPHERS, DEPTH_MAX, SERVER_DEPTH, VERSION_NAMES};
        &[
            KeySpec::used(
                concat!($prefix, "versions.$version"),
                "",
                Kind::OneOf(VERSION_NAMES, |$draft, name| {
                    let version = $crate::TlsVersion::named(name);
                    $tls.limits
                        .allow_version(concat!($prefix, "versions"), version);
                }),
                "TLS versions to offer; both 1.2 and 1.3 when not given.",
            ),
            KeySpec::used(
                concat!($prefix, "ciphers.$cipher"),
                "",
                Kind::Text(|$draft, names| {
                    $tls.limits
                        .allow_ciphers(concat!($prefix, "ciphers"), &names)
                }),
                CIPHERS,
            ),
            KeySpec::used(
                concat!($prefix, "depth"),
                "",
                Kind::Int(0, DEPTH_MAX, "certificates", |$draft, depth| {
                    $tls.limits.depth = Some(depth)
                }),
                SERVER_DEPTH,
            ),
        ]
    }};
}
pub(super) use client_limits;

pub(super) const fn reuse_sessions(name: &'static str, set: fn(&mut Draft, bool)) -> KeySpec {
    KeySpec::used(name, "", Kind::Flag(set), REUSE)
}

pub(super) const fn password(name: &'static str, set: fn(&mut Draft, String)) -> KeySpec {
    KeySpec::used(name, "", Kind::Text(set), PASSWORD)
}

pub(super) const fn crl_check(name: &'static str, set: fn(&mut Draft, &str)) -> KeySpec {
    KeySpec::used(name, "", Kind::OneOf(CRL_MODES, set), REVOCATION)
}

/// The size of a socket's buffer. 0 keeps the system's.
pub(super) fn buffer_bytes(given: u64) -> Option<u32> {
    u32::try_from(given).ok().filter(|bytes| *bytes > 0)
}

/// Records a listed TLS version. `None` is one that Leveret does not have.
fn allow(draft: &mut Draft, version: Option<TlsVersion>) {
    draft
        .tls
        .limits
        .allow_version("ssl_options.versions", version);
}

pub(super) const KEYS: &[KeySpec] = &[
    KeySpec::list(
        "listeners.tcp.$name",
        "127.0.0.1:5672",
        (
            |c| c.net.tcp_listeners.clear(),
            Kind::Listen(|c, addr| c.net.tcp_listeners.push(addr)),
        ),
        "AMQP without TLS. A port alone listens on every interface.",
    ),
    KeySpec::used(
        "listeners.tcp",
        "",
        Kind::Choice(&[("none", |c| c.net.tcp_listeners.clear())]),
        "No plain listener, whatever `listeners.tcp.$name` says.",
    ),
    KeySpec::list(
        "listeners.ssl.$name",
        "",
        (
            |c| c.net.tls_listeners.clear(),
            Kind::Listen(|c, addr| c.net.tls_listeners.push(addr)),
        ),
        "AMQP with TLS. Needs `ssl_options.certfile`.",
    ),
    KeySpec::used(
        "listeners.ssl",
        "",
        Kind::Choice(&[("none", |c| c.net.tls_listeners.clear())]),
        "No TLS listener, whatever `listeners.ssl.$name` says.",
    ),
    KeySpec::used(
        "handshake_timeout",
        "10000",
        Kind::IntOrInfinity(1, TIME_MS_MAX, "milliseconds", |c, ms| {
            c.net.handshake_timeout_ms = ms
        }),
        "From the accepted socket (after TLS) to an open connection.",
    ),
    KeySpec::used(
        "ssl_handshake_timeout",
        "5000",
        Kind::Int(1, TIME_MS_MAX, "milliseconds", |c, ms| {
            c.net.tls_handshake_timeout_ms = ms
        }),
        "For the whole TLS handshake; a PROXY header has the same time.",
    ),
    KeySpec::used(
        "connection_max",
        "infinity",
        Kind::IntOrInfinity(0, u64::MAX, "connections", |c, n| c.net.connection_max = n),
        "Connections open at once on this node; more are closed when they are accepted. Never more than the limit of open files has room for.",
    ),
    KeySpec::used(
        "proxy_protocol",
        "false",
        Kind::Flag(|c, on| c.net.proxy_protocol = on),
        "Every connection must begin with a PROXY header, version 1 or 2.",
    ),
    KeySpec::list(
        "leveret.proxy_protocol.trusted.$name",
        "",
        (
            |c| c.net.proxy_trusted.clear(),
            Kind::Network(|c, network| c.net.proxy_trusted.push(network)),
        ),
        "Networks whose PROXY headers are believed. Where `proxy_protocol` is on, others are disconnected, and an empty list trusts all.",
    ),
    KeySpec::used(
        "tcp_listen_options.backlog",
        "128",
        Kind::Int(0, i32::MAX as u64, "connections", |c, n| {
            c.net.tcp.backlog = u32::try_from(n).unwrap_or(u32::MAX);
        }),
        "Connections that may wait to be accepted.",
    ),
    KeySpec::used(
        "tcp_listen_options.nodelay",
        "true",
        Kind::Flag(|c, on| c.net.tcp.nodelay = on),
        "TCP_NODELAY.",
    ),
    KeySpec::used(
        "tcp_listen_options.keepalive",
        "false",
        Kind::Flag(|c, on| c.net.tcp.keepalive = on),
        "SO_KEEPALIVE.",
    ),
    KeySpec::used(
        "tcp_listen_options.sndbuf",
        "",
        Kind::Int(0, i32::MAX as u64, "bytes", |c, n| {
            c.net.tcp.send_buffer_bytes = buffer_bytes(n)
        }),
        "SO_SNDBUF.",
    ),
    KeySpec::used(
        "tcp_listen_options.recbuf",
        "",
        Kind::Int(0, i32::MAX as u64, "bytes", |c, n| {
            c.net.tcp.receive_buffer_bytes = buffer_bytes(n)
        }),
        "SO_RCVBUF.",
    ),
];

pub(super) const TLS_KEYS: &[KeySpec] = &[
    KeySpec::used(
        "ssl_options.cacertfile",
        "",
        Kind::Existing(|c, path| c.tls.ca_file = Some(path)),
        "PEM file of the authorities that client certificates are checked against. It also completes the server's chain.",
    ),
    KeySpec::used(
        "ssl_options.certfile",
        "",
        Kind::Existing(|c, path| c.tls.cert_file = Some(path)),
        "PEM file of this server's certificate and its chain.",
    ),
    KeySpec::used(
        "ssl_options.keyfile",
        "",
        Kind::Existing(|c, path| c.tls.key_file = Some(path)),
        "PEM file of this server's private key; `certfile` when not given.",
    ),
    KeySpec::used(
        "ssl_options.sni.$name.certfile",
        "",
        Kind::Existing(|c, path| c.sni_certificate().cert_file = Some(path)),
        "A further certificate, for the clients that [ask for one of its names](../operate/tls.md#several-certificates).",
    ),
    KeySpec::used(
        "ssl_options.sni.$name.keyfile",
        "",
        Kind::Existing(|c, path| c.sni_certificate().key_file = Some(path)),
        "Its private key; its `certfile` when not given.",
    ),
    password("ssl_options.sni.$name.password", |c, text| {
        c.sni_certificate().password = Some(text)
    }),
    KeySpec::used(
        "ssl_options.verify",
        "verify_none",
        Kind::Choice(&[
            ("verify_none", |c| c.tls.verify_peer = false),
            ("verify_peer", |c| c.tls.verify_peer = true),
        ]),
        "Whether clients are asked for a certificate, which is then checked. Needs `ssl_options.cacertfile`.",
    ),
    KeySpec::used(
        "ssl_options.fail_if_no_peer_cert",
        "false",
        Kind::Flag(|c, on| c.tls.require_peer_cert = on),
        "Whether clients without a certificate are refused. Needs `verify_peer`.",
    ),
    KeySpec::used(
        "ssl_options.versions.$version",
        "",
        Kind::Choice(&[
            ("tlsv1.3", |c| allow(c, Some(TlsVersion::V1_3))),
            ("tlsv1.2", |c| allow(c, Some(TlsVersion::V1_2))),
            ("tlsv1.1", |c| allow(c, None)),
            ("tlsv1", |c| allow(c, None)),
            ("sslv3", |c| allow(c, None)),
        ]),
        "TLS versions to offer; both 1.2 and 1.3 when not given. Older ones may be named and are never offered.",
    ),
    KeySpec::used(
        "ssl_cert_login_from",
        "distinguished_name",
        Kind::Choice(&[
            ("distinguished_name", |c| {
                c.tls.login_from = CertLogin::DistinguishedName
            }),
            ("common_name", |c| c.tls.login_from = CertLogin::CommonName),
            ("subject_alternative_name", |c| {
                c.tls.login_from = CertLogin::SubjectAltName
            }),
            ("subject_alt_name", |c| {
                c.tls.login_from = CertLogin::SubjectAltName
            }),
        ]),
        "The part of a client certificate that is the user name of an EXTERNAL login.",
    ),
    KeySpec::used(
        "ssl_cert_login_san_type",
        "dns",
        Kind::Choice(&[
            ("dns", |c| c.tls.login_san_kind = SanKind::Dns),
            ("ip", |c| c.tls.login_san_kind = SanKind::Ip),
            ("email", |c| c.tls.login_san_kind = SanKind::Email),
            ("uri", |c| c.tls.login_san_kind = SanKind::Uri),
            ("other_name", |c| c.tls.login_san_kind = SanKind::Other),
        ]),
        "With `subject_alternative_name`: the kind of name.",
    ),
    KeySpec::used(
        "ssl_cert_login_san_index",
        "0",
        Kind::Int(0, 1000, "an index", |c, n| {
            c.tls.login_san_index = usize::try_from(n).unwrap_or(0)
        }),
        "With `subject_alternative_name`: which of the names of that kind, from 0.",
    ),
    KeySpec::used(
        "ssl_options.ciphers.$cipher",
        "",
        Kind::Text(|c, names| c.tls.limits.allow_ciphers("ssl_options.ciphers", &names)),
        CIPHERS,
    ),
    KeySpec::used(
        "ssl_options.depth",
        "",
        Kind::Int(0, DEPTH_MAX, "certificates", |c, n| {
            c.tls.limits.depth = Some(n)
        }),
        DEPTH,
    ),
    reuse_sessions("ssl_options.reuse_sessions", |c, on| {
        c.tls.limits.reuses_sessions = Some(on)
    }),
    KeySpec::absent("ssl_options.cacerts.$name", &[], ONLY_CA_FILE),
    password("ssl_options.password", |c, text| {
        c.tls.files.password = Some(text)
    }),
    crl_check("ssl_options.crl_check", |c, mode| {
        c.tls.files.crl_check = Some(mode.into())
    }),
    KeySpec::absent(
        "ssl_options.crl_sources.$index",
        &["dir"],
        "Leveret does not download revocation lists. Fetch them into a directory.",
    ),
    KeySpec::used(
        "ssl_options.crl_sources.$index.path",
        "",
        Kind::Existing(|c, path| c.crl_sources.push(path)),
        "A directory or file with revocation lists, for every `crl_check` key of the node. The keys that need a restart keep the previous lists until then.",
    ),
    KeySpec::absent(
        "ssl_options.crl_sources.$index.timeout",
        &[],
        "Leveret does not download revocation lists.",
    ),
];
