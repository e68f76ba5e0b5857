//! Restrictions from `rabbitmq.conf` and from Erlang terms.

use crate::files::Settings;
use crate::{Config, TlsLimits};

const LISTENER: &str = "listeners.ssl.1 = 1\nssl_options.certfile = /\nssl_options.keyfile = /\n";
const AES_128: u16 = 0x1301;
const ECDSA_256: u16 = 0xc02c;
const RSA_128: u16 = 0xc02f;
const RSA_256: u16 = 0xc030;

fn load(conf: &str, terms: &str) -> Result<Config, String> {
    let mut settings = Settings::text_only();
    settings.add_text(conf, "a.conf".as_ref(), 0);
    settings.add_terms(terms, "advanced.config");
    crate::load::apply(settings, &|_| None).map_err(|error| error.to_string())
}

fn of(conf: &str, terms: &str) -> Config {
    load(conf, terms).unwrap()
}

fn error(conf: &str) -> String {
    load(conf, "").unwrap_err()
}

fn suites(limits: &TlsLimits) -> Vec<u16> {
    let all = (0x1301..0x1304).chain(0xc000..0xcd00);
    all.filter(|suite| limits.allows(*suite)).collect()
}

#[test]
fn ciphers_have_openssl_iana_and_erlang_names() {
    let names = "ssl_options.ciphers.1 = ECDHE-RSA-AES256-GCM-SHA384\n\
                 ssl_options.ciphers.2 = TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256\n\
                 ssl_options.ciphers.3 = DHE-RSA-AES256-SHA:TLS_AES_128_GCM_SHA256";
    assert_eq!(
        suites(&of(names, "").tls.limits),
        [AES_128, RSA_128, RSA_256]
    );
    let terms = r#"[{rabbit, [{ssl_options, [{ciphers, [
        {any, aes_128_gcm, aead, sha256}, {rsa, aes_256_cbc, sha}, "ECDHE-RSA-AES128-GCM-SHA256",
        #{key_exchange => ecdhe_ecdsa, cipher => aes_256_gcm, mac => aead, prf => sha384}]}]}]}]."#;
    assert_eq!(
        suites(&of(names, terms).tls.limits),
        [AES_128, ECDSA_256, RSA_128]
    );
    assert_eq!(suites(&of("", "").tls.limits).len(), 9);
}

#[test]
fn http_listener_inherits_only_the_limits_that_it_does_not_set() {
    let amqp = "ssl_options.ciphers.1 = ECDHE-RSA-AES256-GCM-SHA384\nssl_options.depth = 1\n";
    let all = of(&format!("{amqp}management.ssl.versions.1 = tlsv1.3"), "");
    let api = all.management.effective_tls(&all.tls);
    assert_eq!(suites(&api.limits), [0x1301, 0x1302, 0x1303]);
    assert_eq!(all.prometheus.effective_tls(&all.tls), all.tls);
    let own = "ssl_options.versions.1 = tlsv1.2\nprometheus.ssl.certfile = /";
    let all = of(&format!("{amqp}{own}"), "");
    let tls = all.prometheus.effective_tls(&all.tls).limits;
    assert_eq!((suites(&tls).len(), tls.depth), (6, None));
}

#[test]
fn list_that_leaves_no_handshake_stops_the_start_by_name() {
    for (key, lines) in [
        ("ssl_options.versions", "ssl_options.versions.1 = tlsv1.1"),
        ("ssl_options.ciphers", "ssl_options.ciphers.1 = AES256-SHA"),
        (
            "ssl_options.ciphers",
            "ssl_options.ciphers.1 = TLS_AES_128_GCM_SHA256\nssl_options.versions.1 = tlsv1.2",
        ),
        (
            "management.ssl.versions",
            "management.ssl.versions.1 = tlsv1\nmanagement.ssl.port = 2",
        ),
        (
            "prometheus.ssl.ciphers",
            "prometheus.ssl.ciphers.1 = RC4\nprometheus.ssl.port = 2",
        ),
    ] {
        let error = error(&format!("{LISTENER}{lines}"));
        assert!(
            error.starts_with(&format!("a.conf:4: `{key}` names no")),
            "{error}"
        );
    }
    // Without a listener the list opens nothing.
    of("ssl_options.ciphers.1 = AES256-SHA", "");
}

#[test]
fn erlang_terms_give_the_same_restrictions() {
    let conf = "credential_validator.min_length = 9\nvhost_max = 2\n\
        runtime_parameters.limits.shovel = 1\ndistribution.listener.interface = 10.0.0.1\n\
        default_limits.vhosts.a.pattern = ^x\ndefault_limits.vhosts.a.max_queues = 5\n\
        default_policies.operator.p.expires = 1h\n\
        default_policies.operator.p.classic_queues.ha_mode = all\n\
        default_users.a\\.b.tags = one, two\nprometheus.authentication.enabled = true\n\
        management.restrictions.operator_policy_changes.disabled = true";
    let terms = r#"[{kernel, [{inet_dist_use_interface, {10,0,0,1}}]},
        {rabbit, [{credential_validator, [{min_length, 9}]}, {vhost_max, 2},
          {runtime_parameters, [{limits, [{<<"shovel">>, 1}]}]},
          {default_limits, [{vhosts, [{<<"a">>, [{<<"pattern">>, "^x"}, {<<"max_queues">>, 5}]}]}]},
          {default_policies, [{operator, [{<<"p">>, [{<<"expires">>, 3600000}, {<<"ha_mode">>, "all"}]}]}]},
          {default_users, [{<<"a.b">>, [{<<"tags">>, [one, two]}]}]}]},
        {rabbitmq_prometheus, [{authentication, [{enabled, true}]}]},
        {rabbitmq_management, [{restrictions, [{operator_policy_changes, [{disabled, true}]}]}]}]."#;
    let (of_keys, of_terms) = (of(conf, ""), of("", terms));
    assert_eq!(of_keys.cluster.interface, of_terms.cluster.interface);
    let all = of_keys.restrictions;
    assert_eq!(all, of_terms.restrictions);
    assert_eq!(all.default_users["a.b"].tags, ["one", "two"]);
    assert_eq!(all.default_policies["p"].definition["expires"], "3600000");
    assert!(all.metrics_need_login && all.api.operator_policies_locked);
    let error = load("", "[{rabbit, [{vhost_max, few}]}].").unwrap_err();
    assert!(
        error.contains("`rabbit.vhost_max` controls access"),
        "{error}"
    );
}

#[test]
fn validation_backend_selects_the_rule() {
    let rules = |backend: &str| {
        let text = format!(
            "credential_validator.validation_backend = rabbit_credential_validator_{backend}\n\
             credential_validator.regexp = x"
        );
        let rules = of(&text, "").restrictions.passwords;
        (rules.length_min, rules.pattern.is_some())
    };
    assert_eq!(rules("min_password_length"), (Some(5), false));
    assert_eq!(rules("password_regexp"), (None, true));
    assert_eq!(rules("accept_everything"), (None, false));
}

#[test]
fn restriction_that_cannot_be_enforced_stops_the_start_by_name() {
    for line in [
        "http_dispatch.auth_backends.1 = internal_loopback",
        "management.listener.ssl_opts.crl_check = true",
        "management.ssl.fail_if_no_peer_cert = true\nmanagement.ssl.port = 2",
        "credential_validator.validation_backend = own_module",
        "credential_validator.validation_backend = rabbit_credential_validator_password_regexp",
        "queue_types.classic.enabled = false",
        "amqp_client.ssl_options.verify = verify_peer",
        "trust_store.directory = /whitelist",
    ] {
        let key = line.split(' ').next().unwrap();
        let error = error(&format!("{LISTENER}{line}"));
        assert!(error.contains(&format!("`{key}")), "{error}");
    }
}

#[test]
fn unknown_key_of_any_family_stops_the_start() {
    for key in [
        "management.disable_basic_aut",
        "management.restrictions.other.disabled",
        "prometheus.authentification.enabled",
        "prometheus.tcp.prot",
        "credential_validator.minlength",
        "default_limits.vhosts.1.max_queue",
        "auth_ldap.queries.vhost_acess",
        "mqtt.no_such_key",
        "raft.no.such.key",
        "management.color_scheme",
        "log.conection.file",
        "log.default.file",
        "log.consol.formatter.single_line",
    ] {
        let error = error(&format!("{key} = 1"));
        assert!(error.contains(&format!("unknown key `{key}`")), "{error}");
    }
}

#[test]
fn lowest_connection_limit_applies() {
    let text = "connection_max = 9\nmax_connections = infinity\nranch_connection_max = 7";
    assert_eq!(load(text, "").unwrap().net.connection_max, Some(7));
}

#[test]
fn metrics_listener_replaces_address_and_port() {
    let address = |value: &str| {
        let loaded = load(&format!("prometheus.tcp.listener = {value}"), "").unwrap();
        loaded
            .prometheus
            .tcp_listener()
            .map(|value| value.to_string())
    };
    assert_eq!(address("none"), None);
    assert_eq!(address("192.0.2.1:9").as_deref(), Some("192.0.2.1:9"));
}

#[test]
fn invisible_characters_and_foreign_quotes_are_reported() {
    for (value, expected) in [
        ("tulip\u{a0}", "U+00A0"),
        ("\u{feff}tulip", "U+FEFF"),
        ("\"tulip\"", "quotes are part"),
        ("\u{201c}tulip\u{201d}", "quotes are part"),
        ("'tulip", "quotes are part"),
    ] {
        let loaded = load(&format!("default_pass = {value}"), "").unwrap();
        assert_eq!(loaded.access.default_pass, value);
        let warnings = loaded.warnings;
        assert!(
            matches!(&warnings[..], [one] if one.contains(expected) && !one.contains("tulip")),
            "{warnings:?}"
        );
    }
    assert!(
        load("default_pass = 'a\"b'", "")
            .unwrap()
            .warnings
            .is_empty()
    );
    assert!(error("heartbeat\u{a0}= 1").contains("no-break space"));
    assert!(error("heartbeat = 1\u{a0}").contains("`heartbeat = 1\\u{a0}`"));
    assert!(error("heartbeat = \"1\"").contains("quotes are part"));
}

#[test]
fn report_has_origins_and_no_secrets() {
    let conf = "default_pass = tulip\ndefault_users.a.password = tulip\nmqtt.default_pass = tulip\n\
                disk_free_limit.relative = 2\nlisteners.tcp.1 = 5673\nleveret.plugins.mqtt = true";
    let config = load(conf, "[{rabbit, [{heartbeat, 7}]}].").unwrap();
    let report = config.summary(None) + &config.details("--set");
    for line in [
        "amqp on port 5673 of all interfaces",
        "default_pass = ********  # a.conf:1",
        "heartbeat = 7  # advanced.config",
        "channel_max = 2047",
        "loopback_users.guest = true",
        "auth_mechanisms.2 = AMQPLAIN",
        "mqtt.default_pass = ********  # a.conf:3",
    ] {
        assert!(report.contains(&format!("\n  {line}")), "{line}\n{report}");
    }
    for absent in [
        "tulip",
        "disk_free_limit.absolute",
        " heartbeat = 60",
        ":5672",
    ] {
        assert!(!report.contains(absent), "{absent}\n{report}");
    }
}

#[test]
fn listeners_get_the_key_password_and_the_revocation_settings() {
    let text = "ssl_options.password = s3cret\nmanagement.listener.ssl_opts.password = own";
    let cache = r#"{crl_cache, {ssl_crl_hash_dir, {internal, [{dir, "/"}]}}}"#;
    let all = of(text, "");
    let metrics = all.prometheus.effective_tls(&all.tls);
    assert_eq!(metrics.files.password.as_deref(), Some("s3cret"));
    assert_eq!(all.management.tls.files.password.as_deref(), Some("own"));
    assert!(!format!("{metrics:?}").contains("s3cret"));
    let all = of("", &format!("[{{rabbit, [{{ssl_options, [{cache}]}}]}}]."));
    assert_eq!(
        all.management.tls.files.crl_sources,
        [std::path::Path::new("/")]
    );
}
