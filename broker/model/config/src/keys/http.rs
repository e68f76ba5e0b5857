//! Restrictions of the HTTP API and of the metrics endpoint.

use super::KeySpec;
use super::net::{CIPHERS, DEPTH, DEPTH_MAX, ONLY_CA_FILE, crl_check, password, reuse_sessions};
use crate::draft::Draft;
use crate::kind::Kind;
use crate::restrictions::lower;
use crate::{ListenHost, TlsVersion};

const CONNECTIONS: &str = "Open connections of the service, with and without TLS together. The lower of its two keys applies, and at most 256.";
const OLD_NAME: &str = "The old name of the `management.ssl` key.";

/// The key `$key.$version`, which limits the TLS versions of `$service`.
macro_rules! versions {
    ($key:literal, $service:ident) => {{
        fn allow(draft: &mut Draft, version: Option<TlsVersion>) {
            draft.$service.tls.limits.allow_version($key, version);
        }
        KeySpec::used(
            concat!($key, ".$version"),
            "",
            Kind::Choice(&[
                ("tlsv1.3", |c| allow(c, Some(TlsVersion::V1_3))),
                ("tlsv1.2", |c| allow(c, Some(TlsVersion::V1_2))),
                ("tlsv1.1", |c| allow(c, None)),
                ("tlsv1", |c| allow(c, None)),
                ("sslv3", |c| allow(c, None)),
            ]),
            "TLS versions to offer; those of `ssl_options.versions` when not given.",
        )
    }};
}

const fn flag(name: &'static str, set: fn(&mut Draft, bool), meaning: &'static str) -> KeySpec {
    KeySpec::used(name, "false", Kind::Flag(set), meaning)
}

const fn header(name: &'static str, set: fn(&mut Draft, String), meaning: &'static str) -> KeySpec {
    KeySpec::used(name, "", Kind::Header(set), meaning)
}

const fn connections(name: &'static str, set: fn(&mut Draft, Option<u64>)) -> KeySpec {
    let kind = Kind::IntOrInfinity(0, u64::MAX, "connections", set);
    KeySpec::used(name, "", kind, CONNECTIONS)
}

const fn depth(name: &'static str, set: fn(&mut Draft, u64)) -> KeySpec {
    KeySpec::used(
        name,
        "",
        Kind::Int(0, DEPTH_MAX, "certificates", set),
        DEPTH,
    )
}

pub(super) const KEYS: &[KeySpec] = &[
    flag(
        "management.disable_basic_auth",
        |c, on| c.restrictions.api.basic_auth_disabled = on,
        "Refuses every login with a password to the HTTP API and the web page. OAuth 2 tokens still work.",
    ),
    KeySpec::absent(
        "management.enable_uaa",
        &["false"],
        "Use `management.oauth_enabled`.",
    ),
    flag(
        "management.restrictions.operator_policy_changes.disabled",
        |c, on| c.restrictions.api.operator_policies_locked = on,
        "The HTTP API refuses to change operator policies, with status 405.",
    ),
    flag(
        "management.restrictions.quorum_queue_replica_operations.disabled",
        |c, on| c.restrictions.api.replicas_locked = on,
        "The HTTP API refuses to add or remove replicas, with status 405.",
    ),
    flag(
        "management.require_auth_for_api_reference",
        |c, on| c.restrictions.api.reference_needs_login = on,
        "The reference of the HTTP API and the page of `rabbitmqadmin` need a login.",
    ),
    KeySpec::used(
        "management.login_session_timeout",
        "",
        Kind::Int(0, u32::MAX as u64, "minutes", |c, n| {
            c.restrictions.api.session_minutes = Some(n)
        }),
        "The web page logs its user out this long after the login.",
    ),
    KeySpec::used(
        "management.http.max_body_size",
        "",
        Kind::Int(0, u64::MAX, "bytes", |c, n| {
            c.restrictions.api.body_bytes_max = Some(n)
        }),
        "Largest request body; 20 MB when not given, and at most 1 GiB.",
    ),
    flag(
        "management.http.hide_allow_header",
        |c, on| c.restrictions.api.hide_allow_header = on,
        "Only a response with status 405 has an `Allow` header.",
    ),
    flag(
        "management.disable_stats",
        |c, on| c.management.statistics.is_disabled = on,
        "The HTTP API answers as if each query had `disable_stats=true`.",
    ),
    flag(
        "management.enable_queue_totals",
        |c, on| c.management.statistics.has_queue_totals = on,
        "Queues keep their figures despite `disable_stats`.",
    ),
    KeySpec::used(
        "management.cors.allow_origins.$name",
        "",
        Kind::Text(|c, origin| c.management.cors.origins.push(origin)),
        "An origin, such as `https://ops.example.com`, whose pages may use the HTTP API with the browser's credentials. `*` allows every page that sends a login of its own.",
    ),
    KeySpec::used(
        "management.cors.allow_origins",
        "",
        Kind::Choice(&[("none", |c| c.management.cors.origins.clear())]),
        "No page of another origin may use the HTTP API.",
    ),
    KeySpec::used(
        "management.cors.max_age",
        "1800",
        Kind::Int(0, u64::MAX, "seconds", |c, n| {
            c.management.cors.max_age_s = n
        }),
        "How long a browser may cache the answer to a preflight request.",
    ),
    header(
        "management.csp.policy",
        |c, text| c.set_header("content-security-policy", text),
        "The `Content-Security-Policy` header. The web page's own policy applies too.",
    ),
    header(
        "management.hsts.policy",
        |c, text| c.set_header("strict-transport-security", text),
        "The `Strict-Transport-Security` header.",
    ),
    header(
        "management.headers.content_type_options",
        |c, text| c.set_header("x-content-type-options", text),
        "The `X-Content-Type-Options` header.",
    ),
    header(
        "management.headers.frame_options",
        |c, text| c.set_header("x-frame-options", text),
        "The `X-Frame-Options` header.",
    ),
    header(
        "management.headers.referrer_policy",
        |c, text| c.set_header("referrer-policy", text),
        "The `Referrer-Policy` header.",
    ),
    header(
        "management.headers.xss_protection",
        |c, text| c.set_header("x-xss-protection", text),
        "The `X-XSS-Protection` header.",
    ),
    connections("management.tcp.max_connections", |c, n| {
        lower(&mut c.restrictions.api.connections_max, n)
    }),
    connections("management.ssl.max_connections", |c, n| {
        lower(&mut c.restrictions.api.connections_max, n)
    }),
    versions!("management.ssl.versions", management),
    KeySpec::used(
        "management.ssl.ciphers.$cipher",
        "",
        Kind::Text(|c, names| {
            let limits = &mut c.management.tls.limits;
            limits.allow_ciphers("management.ssl.ciphers", &names);
        }),
        CIPHERS,
    ),
    depth("management.ssl.depth", |c, n| {
        lower(&mut c.management.tls.limits.depth, Some(n))
    }),
    reuse_sessions("management.ssl.reuse_sessions", |c, on| {
        c.management.tls.limits.reuses_sessions = Some(on)
    }),
    KeySpec::absent(
        "management.listener.ssl_opts.cacerts.$name",
        &[],
        ONLY_CA_FILE,
    ),
    password("management.ssl.password", |c, text| {
        c.management_files.password = Some(text)
    }),
    crl_check("management.ssl.crl_check", |c, mode| {
        c.management_files.crl_check = Some(mode.into())
    }),
    KeySpec::used(
        "management.listener.ssl_opts.certfile",
        "",
        Kind::Path(|c, path| {
            c.management.tls.cert_file.get_or_insert(path);
        }),
        OLD_NAME,
    ),
    KeySpec::used(
        "management.listener.ssl_opts.keyfile",
        "",
        Kind::Path(|c, path| {
            c.management.tls.key_file.get_or_insert(path);
        }),
        OLD_NAME,
    ),
    KeySpec::used(
        "management.listener.ssl_opts.cacertfile",
        "",
        Kind::Path(|c, path| {
            c.management.tls.ca_file.get_or_insert(path);
        }),
        OLD_NAME,
    ),
    KeySpec::used(
        "management.listener.ssl_opts.verify",
        "",
        Kind::Choice(&[
            ("verify_none", |_| ()),
            ("verify_peer", |c| c.management.tls.verify_peer = true),
        ]),
        OLD_NAME,
    ),
    KeySpec::used(
        "management.listener.ssl_opts.fail_if_no_peer_cert",
        "",
        Kind::Flag(|c, on| c.management.tls.require_peer_cert |= on),
        OLD_NAME,
    ),
    versions!("management.listener.ssl_opts.versions", management),
    depth("management.listener.ssl_opts.depth", |c, n| {
        lower(&mut c.management.tls.limits.depth, Some(n))
    }),
    reuse_sessions("management.listener.ssl_opts.reuse_sessions", |c, on| {
        *c.management.tls.limits.reuses_sessions.get_or_insert(on) &= on
    }),
    password("management.listener.ssl_opts.password", |c, text| {
        c.old_management_files.password = Some(text)
    }),
    crl_check("management.listener.ssl_opts.crl_check", |c, mode| {
        c.old_management_files.crl_check = Some(mode.into())
    }),
    flag(
        "prometheus.authentication.enabled",
        |c, on| c.restrictions.metrics_need_login = on,
        "Metrics need HTTP Basic authentication, as a user with the tag `monitoring` or `administrator`.",
    ),
    KeySpec::used(
        "prometheus.tcp.listener",
        "",
        Kind::AddressOrNone(|c, address| {
            c.explicit.prometheus.interface = true;
            c.prometheus.port = address.as_ref().map(|address| address.port);
            if let Some(ListenHost::Ip(ip)) = address.map(|address| address.host) {
                c.prometheus.ip = Some(ip);
            }
        }),
        "The plain listener of metrics. It replaces `prometheus.tcp.ip` and `prometheus.tcp.port`.",
    ),
    connections("prometheus.tcp.max_connections", |c, n| {
        lower(&mut c.restrictions.metrics_connections_max, n)
    }),
    connections("prometheus.ssl.max_connections", |c, n| {
        lower(&mut c.restrictions.metrics_connections_max, n)
    }),
    versions!("prometheus.ssl.versions", prometheus),
    KeySpec::used(
        "prometheus.ssl.ciphers.$cipher",
        "",
        Kind::Text(|c, names| {
            let limits = &mut c.prometheus.tls.limits;
            limits.allow_ciphers("prometheus.ssl.ciphers", &names);
        }),
        CIPHERS,
    ),
    depth("prometheus.ssl.depth", |c, n| {
        c.prometheus.tls.limits.depth = Some(n)
    }),
    reuse_sessions("prometheus.ssl.reuse_sessions", |c, on| {
        c.prometheus.tls.limits.reuses_sessions = Some(on)
    }),
    password("prometheus.ssl.password", |c, text| {
        c.prometheus.tls.files.password = Some(text)
    }),
    crl_check("prometheus.ssl.crl_check", |c, mode| {
        c.prometheus.tls.files.crl_check = Some(mode.into())
    }),
];
