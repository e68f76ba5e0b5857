//! Whole configurations: files in a directory, and an environment.

use crate::{Config, Limit, Mechanism};

type Pairs<'a> = &'a [(&'a str, &'a str)];

/// Loads `files` as `rabbitmq-server` does. `DIR` in a variable is their directory.
fn load(files: Pairs, environment: Pairs) -> Result<Config, String> {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().to_str().unwrap();
    for (name, text) in files {
        let path = directory.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    }
    let variables = |name: &str| {
        let found = environment.iter().find(|(known, _)| *known == name);
        found.map(|(_, value)| value.replace("DIR", root))
    };
    Config::for_rabbitmq_server(directory.path(), &variables, &[])
        .map_err(|error| error.to_string().replace(root, "DIR"))
}

fn conf(text: &str, environment: Pairs) -> Result<Config, String> {
    load(&[("rabbitmq.conf", text)], environment)
}

fn advanced(parameters: &str) -> Result<Config, String> {
    load(
        &[("advanced.config", &format!("[{{rabbit, [{parameters}]}}]."))],
        &[],
    )
}

const ARGUMENTS: &str = "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS";

#[test]
fn references_take_keys_then_variables() {
    let text = "default_user = a-$(U)-$( U )\ndefault_vhost = $(default_user)\n\
                default_pass = $(P)\nheartbeat = $(N)0\ncluster_name = open$(\n";
    let environment = [
        ("U", "u"),
        ("P", "$(U)#"),
        ("N", "3"),
        ("default_user", "no"),
    ];
    let config = conf(text, &environment).unwrap();
    assert_eq!(config.access.default_user, "a-u-u");
    assert_eq!(config.access.default_vhost, "a-u-u");
    assert_eq!(config.access.default_pass, "$(U)#");
    assert_eq!(config.limits.heartbeat_s, 30);
    assert_eq!(config.node.cluster_name.as_deref(), Some("open$("));
}

#[test]
fn values_from_files_are_literal() {
    let files = [("rabbitmq.conf", "default_pass = $(<p)"), ("p", "$(x)")];
    assert_eq!(load(&files, &[]).unwrap().access.default_pass, "$(x)");
}

#[test]
fn unset_cyclic_and_explosive_references_stop_the_start() {
    let error = conf("default_user = $(SEED)", &[]).unwrap_err();
    assert!(
        error.starts_with("DIR/rabbitmq.conf:1: `default_user`: `$(SEED)`"),
        "{error}"
    );
    assert!(
        conf("default_pass = $(default_pass)", &[])
            .unwrap_err()
            .contains("cycle")
    );
    let [a, b, c] = ["$(default_user)", "$(default_vhost)", "x"].map(|text| text.repeat(1000));
    let text = format!("default_pass = {a}\ndefault_user = {b}\ndefault_vhost = {c}");
    assert!(conf(&text, &[]).unwrap_err().contains("insert more than"));
}

#[test]
fn encrypted_values_stop_the_start_and_are_not_shown() {
    for result in [
        conf("default_pass = encrypted:AAAA", &[]),
        conf(
            "ssl_options.password = encrypted:AAAA\ndefault_pass = $(ssl_options.password)",
            &[],
        ),
        advanced(r#"{default_pass, {encrypted, <<"AAAA">>}}"#),
    ] {
        let error = result.unwrap_err();
        assert!(
            error.contains("`default_pass`: the value is encrypted"),
            "{error}"
        );
        assert!(!error.contains("AAAA"), "{error}");
    }
}

#[test]
fn values_of_keys_without_effect_never_stop_the_start() {
    let text = "ssl_options.password = encrypted:AAAA\nraft.wal_max_entries = $(UNSET)";
    assert_eq!(conf(text, &[]).unwrap().ignored.len(), 2);
    assert!(conf("ssl_options.password = $(UNSET)", &[]).is_err());
}

#[test]
fn each_source_replaces_the_ones_before_it() {
    let term = |user| format!(r#"[{{rabbit, [{{default_user, <<"{user}">>}}]}}]."#);
    let (third, fourth) = (term(3), term(4));
    let files = [
        ("rabbitmq.conf", "default_user = 1"),
        ("conf.d/a.conf", "default_user = 2"),
        ("advanced.config", &third),
        ("rabbitmq.config", &fourth),
    ];
    let environment = [
        (ARGUMENTS, r#"-rabbit default_user <<"5">>"#),
        ("RABBITMQ_DEFAULT_USER", "6"),
    ];
    for count in 1..=6usize {
        let loaded = load(
            &files[..count.min(4)],
            &environment[..count.saturating_sub(4)],
        )
        .unwrap();
        assert_eq!(loaded.access.default_user, count.to_string());
        assert_eq!(loaded.warnings.len(), usize::from(count >= 4));
    }
}

#[test]
fn server_takes_default_variables_and_overrides_replace_them() {
    let variables = |name: &str| {
        name.strip_prefix("RABBITMQ_DEFAULT_")
            .map(str::to_lowercase)
    };
    let overrides = [("default_vhost".to_owned(), "set".to_owned())];
    let access = Config::for_server(None, &variables, &overrides)
        .unwrap()
        .access;
    assert_eq!(
        [
            access.default_user,
            access.default_pass,
            access.default_vhost
        ],
        ["user", "pass", "set"]
    );
    assert_eq!(
        Config::for_server(None, &|_| None, &[]).unwrap(),
        Config::from_text("", "test").unwrap()
    );
}

#[test]
fn classic_file_gives_the_same_settings() {
    let text = r#"%% -*- mode: erlang -*-
        [{ssl, [{versions, ['tlsv1.2']}]},
         {rabbit, [
           {tcp_listeners, [{"auto", 5673}, {"127.0.0.1", 5674}, {{0,0,0,0,0,0,0,1}, 5675}]},
           {ssl_listeners, []}, {num_ssl_acceptors, 1},
           {tcp_listen_options, [binary, {packet, raw}, {backlog, 7}, {linger, {true, 0}}]},
           {loopback_users, [<<"a.b">>]}, {default_user_tags, []},
           {default_permissions, [<<"c">>, <<"w">>, <<"r">>]},
           {auth_mechanisms, ['PLAIN']}, {auth_backends, [rabbit_auth_backend_internal]},
           {cluster_nodes, {['rabbit@a', rabbit@b], disc}}, {consumer_timeout, undefined},
           {vm_memory_high_watermark, {absolute, "1GiB"}}, {disk_free_limit, {mem_relative, 1.5}}]},
         {rabbitmq_management, [{listener, [{port, 1}, {ip, {10,0,0,1}}, {ssl, true},
           {ssl_opts, [{verify, verify_peer}, {depth, 2}]}]}]}]."#;
    let config = load(&[("rabbitmq.config", text)], &[]).unwrap();
    assert_eq!(config.warnings, [""; 0]);
    let listeners: Vec<_> = config
        .net
        .tcp_listeners
        .iter()
        .map(ToString::to_string)
        .collect();
    assert_eq!(listeners, ["5673", "127.0.0.1:5674", "[::1]:5675"]);
    assert_eq!(config.net.tcp.backlog, 7);
    assert_eq!(config.tls.limits.suites().len(), 6);
    assert_eq!(config.access.loopback_users, ["guest", "a.b"]);
    assert!(config.access.default_user_tags.is_empty());
    assert_eq!(config.access.default_permissions.write, "w");
    assert_eq!(config.access.mechanisms, [Mechanism::Plain]);
    assert_eq!(config.cluster.nodes, ["rabbit@a", "rabbit@b"]);
    assert_eq!(config.queues.consumer_timeout_ms, None);
    assert_eq!(
        config.resources.memory_high_watermark,
        Limit::Absolute(1 << 30)
    );
    assert_eq!(config.resources.disk_free_limit, Limit::Relative(1.5));
    assert_eq!(
        config.management.tls_listener().unwrap().to_string(),
        "10.0.0.1:1"
    );
    assert!(config.management.tls.verify_peer && config.management.port.is_none());
}

#[test]
fn advanced_file_adds_tls_options_and_replaces_lists() {
    let main = "ssl_options.cacertfile = /\nloopback_users = none\nlisteners.tcp.a = 1";
    let terms = r#"[{rabbit, [{ssl_options, [{verify, verify_peer}, {fail_if_no_peer_cert, true}]},
        {loopback_users, [<<"guest">>]}, {tcp_listeners, []}]}]."#;
    let config = load(&[("rabbitmq.conf", main), ("advanced.config", terms)], &[]).unwrap();
    assert!(config.tls.verify_peer && config.tls.require_peer_cert && config.tls.ca_file.is_some());
    assert_eq!(config.access.loopback_users, ["guest"]);
    assert!(config.net.tcp_listeners.is_empty());
}

#[test]
fn access_terms_that_cannot_be_followed_stop_the_start_by_name() {
    for (name, value) in [
        ("auth_backends", "[rabbit_auth_backend_amqp]"),
        (
            "auth_backends",
            "[{rabbit_auth_backend_internal, [rabbit_auth_backend_ip_range]}]",
        ),
        ("auth_backends", "[]"),
        ("auth_mechanisms", "[]"),
        ("ssl_options", "[{verify_fun, {m, f}}]"),
        (
            "ssl_options",
            "[{crl_cache, {ssl_crl_cache, {internal, [{http, 5000}]}}}]",
        ),
        ("tcp_listen_options", "[{ip, {127,0,0,1}}]"),
        ("tcp_listeners", "[{a, b, c, d}]"),
        ("loopback_users", "guest"),
        ("default_pass", "<<255>>"),
        ("load_definitions", r#""/no/such/file""#),
    ] {
        let error = advanced(&format!("{{ssl_listeners, [1]}}, {{{name}, {value}}}")).unwrap_err();
        let expected = format!("DIR/advanced.config: `rabbit.{name}` controls access");
        assert!(error.starts_with(&expected), "{error}");
    }
    assert!(
        advanced("\n{a, }")
            .unwrap_err()
            .starts_with("DIR/advanced.config:2: invalid")
    );
}

#[test]
fn tuning_is_ignored() {
    let terms = "[{kernel, [{inet_dist_listen_min, 25672}]}, {mnesia, [{dc_dump_limit, 40}]},
        {rabbit, [{channel_tick_interval, 1}, {heartbeat, often}]}].";
    let arguments = "-kernel shell_history enabled +S 2:2 -setcookie secret";
    let config = load(&[("advanced.config", terms)], &[(ARGUMENTS, arguments)]).unwrap();
    let ignored: Vec<_> = config.ignored.iter().map(|ignored| &ignored.key).collect();
    assert_eq!(
        ignored,
        [
            "kernel.inet_dist_listen_min",
            "mnesia.dc_dump_limit",
            "channel_tick_interval",
            "-kernel",
            "+S",
            "-setcookie"
        ]
    );
    assert!(config.warnings[0].contains("`rabbit.heartbeat` has no effect"));
    assert!(
        matches!(&config.warnings[1..], [one] if one.contains("cookie file") && !one.contains("secret"))
    );
    assert!(config.given.is_empty());
}

#[test]
fn tuning_of_listeners_does_not_stop_the_start() {
    let terms = "[{ssl, [{protocol_version, 'tlsv1.3'}]},
        {rabbit, [{ssl_options, [{hibernate_after, 6000}, {session_tickets, disabled}]},
            {tcp_listen_options, [{user_timeout, 5}]},
            {incoming_message_interceptors, [{set_header_timestamp, true}]}]},
        {rabbitmq_management, [{listener, [{num_acceptors, 4}, {max_connections, 9}]}]}].";
    let config = load(&[("advanced.config", terms)], &[]).unwrap();
    assert_eq!(config.ignored.len(), 4);
    assert_eq!(config.interceptors.timestamp, Some(true));
    assert_eq!(config.tls.limits.suites().len(), 3);
    assert_eq!(config.restrictions.api.connections_max, Some(9));
    assert!(advanced("{default_users, [{backlog, [{read, {a, b}}]}]}").is_err());
}

#[test]
fn restrictions_of_other_applications_are_not_ignored() {
    let terms = |text| load(&[("advanced.config", text)], &[]);
    let hidden = terms("[{rabbitmq_management, [{hide_http_allow_header, true}]}].");
    assert!(hidden.unwrap().restrictions.api.hide_allow_header);
    let error = terms("[{amqp_client, [{ssl_options, [{verify, verify_peer}]}]}].").unwrap_err();
    assert!(error.contains("amqp_client.ssl_options.verify"), "{error}");
    terms("[{amqp_client, [{prefer_ipv6, true}, {ssl_options, []}]}].").unwrap();
}

#[test]
fn erlang_arguments_are_followed() {
    let line = r#"+P 9 -rabbitmq_management load_definitions "/" -rabbit consumer_timeout 36 tcp_listeners [1, 2]"#;
    let config = load(&[], &[(ARGUMENTS, line)]).unwrap();
    assert_eq!(config.definitions.path, Some("/".into()));
    assert_eq!(config.queues.consumer_timeout_ms, Some(36));
    assert_eq!(config.net.tcp_listeners.len(), 2);
    let error = load(&[], &[(ARGUMENTS, "-rabbit default_pass Secret!")]).unwrap_err();
    assert!(
        error.contains("rabbit.default_pass") && !error.contains("Secret"),
        "{error}"
    );
}

#[test]
fn erlang_flags_that_may_restrict_access_stop_the_start() {
    for flag in ["-config", "-args_file", "-proto_dist"] {
        let error = load(&[], &[(ARGUMENTS, &format!("{flag} inet_tls"))]).unwrap_err();
        assert!(error.contains(&format!("`{flag}`")), "{error}");
    }
    load(&[], &[(ARGUMENTS, "-proto_dist inet6_tcp")]).unwrap();
    let tls = [(ARGUMENTS, "-proto_dist inet_tls")];
    conf("cluster.ssl_options.certfile = /", &tls).unwrap();
}

#[test]
fn argument_with_spaces_does_not_hide_the_next_one() {
    let line = "-rabbit log_levels [{a, b}] tcp_listeners [1, 2] auth_mechanisms ['EXTERNAL']";
    let config = load(&[], &[(ARGUMENTS, line)]).unwrap();
    assert_eq!(config.net.tcp_listeners.len(), 2);
    assert_eq!(config.access.mechanisms, [Mechanism::External]);
    let line = "-rabbit log_levels [{a, b} auth_mechanisms ['EXTERNAL']";
    let error = load(&[], &[(ARGUMENTS, line)]).unwrap_err();
    assert!(error.contains("`rabbit.log_levels` is not an"), "{error}");
}

#[test]
fn byte_order_mark_and_cr_line_ends_are_read() {
    let files = [
        (
            "rabbitmq.conf",
            "\u{feff}# comment\rdefault_user = a\rheartbeat = 1\r",
        ),
        (
            "advanced.config",
            "\u{feff}% comment\r[{rabbit, [{default_pass, \"b\"}]}].\r",
        ),
    ];
    let access = load(&files, &[]).unwrap().access;
    assert_eq!([access.default_user, access.default_pass], ["a", "b"]);
    assert!(conf("#\r\n#\rwrong", &[]).unwrap_err().contains("conf:3:"));
}

#[test]
fn values_that_rabbitmq_takes_are_taken() {
    let anonymous = "auth_mechanisms.1 = PLAIN\nauth_mechanisms.2 = ANONYMOUS\n";
    let text = format!(
        "consumer_timeout = 31622400000\nvm_memory_high_watermark.absolute = 512Mi\n\
         disk_free_limit.absolute = 1TB\n{anonymous}anonymous_login_user = none"
    );
    let config = conf(&text, &[]).unwrap();
    assert_eq!(config.queues.consumer_timeout_ms, Some(31_622_400_000));
    assert_eq!(
        config.resources.memory_high_watermark,
        Limit::Absolute(512 << 20)
    );
    assert_eq!(
        config.resources.disk_free_limit,
        Limit::Absolute(1_000_000_000_000)
    );
    assert_eq!(config.access.mechanisms, [Mechanism::Plain]);
    assert!(conf(anonymous, &[]).is_ok());
}

#[test]
fn additional_files_are_found_without_a_main_file() {
    let files = [
        ("more/a", "heartbeat = 1"),
        ("conf.d/b.conf", "heartbeat = 2"),
    ];
    let heartbeat = |variable, value| {
        load(&files, &[(variable, value)])
            .map(|loaded| (loaded.limits.heartbeat_s, loaded.warnings.len()))
    };
    assert_eq!(heartbeat("RABBITMQ_CONFIG_FILES", "DIR/more"), Ok((1, 0)));
    assert_eq!(
        heartbeat("RABBITMQ_CONFIG_FILES", "DIR/more/a*"),
        Ok((1, 0))
    );
    assert_eq!(heartbeat("RABBITMQ_CONFIG_FILES", "DIR/none"), Ok((60, 1)));
    assert!(heartbeat("RABBITMQ_CONFIG_FILES", "DIR/*/a").is_err());
    assert_eq!(heartbeat("RABBITMQ_CONFIG_FILE", "DIR/missing"), Ok((2, 1)));
    let error = load(&[], &[("RABBITMQ_CONFIG_FILE", "DIR/missing")]).unwrap_err();
    assert!(error.contains("there is no such file"), "{error}");
}

#[test]
fn absolute_limit_beats_relative_with_a_warning() {
    let text = "vm_memory_high_watermark.absolute = 1\nvm_memory_high_watermark.relative = 0.6\n\
                disk_free_limit.relative = 2\ndisk_free_limit.absolute = 3";
    let config = conf(text, &[]).unwrap();
    assert_eq!(config.resources.memory_high_watermark, Limit::Absolute(1));
    assert_eq!(config.resources.disk_free_limit, Limit::Absolute(3));
    assert_eq!(config.warnings.len(), 2);
}

const IMAGE_DEFAULTS: (&str, &str) = (
    "conf.d/10-defaults.conf",
    "leveret.remote_default_user = true",
);

#[test]
fn main_file_elsewhere_excludes_the_default_additional_files() {
    let files = [IMAGE_DEFAULTS, ("own/a.conf", "heartbeat = 1")];
    let loaded = load(&files, &[("RABBITMQ_CONFIG_FILE", "DIR/own/a")]).unwrap();
    assert_eq!(loaded.access.default_user, "guest");
}

#[test]
fn image_defaults_alone_do_not_replace_a_missing_main_file() {
    let error = load(&[IMAGE_DEFAULTS], &[("RABBITMQ_CONFIG_FILE", "DIR/typo")]).unwrap_err();
    assert!(error.contains("DIR/typo: there is no such file"), "{error}");
}

#[test]
fn directory_that_cannot_be_listed_stops_the_start() {
    let directory = tempfile::tempdir().unwrap();
    let [main, additional] = ["rabbitmq.conf", "conf.d"].map(|name| directory.path().join(name));
    std::fs::write(&main, "").unwrap();
    // A link to itself fails for root too, unlike a missing permission.
    std::os::unix::fs::symlink("conf.d", &additional).unwrap();
    for result in [
        Config::for_server(Some(&main), &|_| None, &[]),
        Config::for_rabbitmq_server(directory.path(), &|_| None, &[]),
    ] {
        let error = result.unwrap_err().to_string();
        assert!(error.contains("conf.d: cannot be listed"), "{error}");
    }
    let named =
        |name: &str| (name == "RABBITMQ_CONFIG_FILES").then(|| additional.display().to_string());
    assert!(Config::for_rabbitmq_server(directory.path(), &named, &[]).is_err());
}

#[test]
fn file_that_cannot_be_examined_stops_the_start() {
    for name in ["rabbitmq.conf", "rabbitmq.config", "advanced.config"] {
        let directory = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(name, directory.path().join(name)).unwrap();
        let error = Config::for_rabbitmq_server(directory.path(), &|_| None, &[]).unwrap_err();
        let expected = format!("{name}: cannot be read");
        assert!(error.to_string().contains(&expected), "{error}");
    }
}

#[test]
fn directory_as_main_file_includes_its_erlang_terms() {
    for name in ["rabbitmq.config", "advanced.config"] {
        let directory = tempfile::tempdir().unwrap();
        let terms = "[{rabbit, [{auth_mechanisms, ['EXTERNAL']}]}].";
        std::fs::write(directory.path().join(name), terms).unwrap();
        let loaded = Config::for_server(Some(directory.path()), &|_| None, &[]).unwrap();
        assert_eq!(loaded.access.mechanisms, [Mechanism::External]);
    }
}

#[test]
fn reference_that_is_not_a_name_is_literal() {
    let text = "default_pass = a$(k9!x)z$()$(9a)$(a-b)";
    let access = conf(text, &[("a-b", "set")]).unwrap().access;
    assert_eq!(access.default_pass, "a$(k9!x)z$()$(9a)set");
}

#[test]
fn unset_name_in_a_secret_is_not_shown() {
    let text = "default_pass = a$(k9x)z\ndefault_user = $(default_pass)";
    let error = conf(text, &[]).unwrap_err();
    assert!(
        error.contains("`default_pass`") && !error.contains("k9x"),
        "{error}"
    );
}

#[test]
fn relative_override_beats_an_absolute_limit_in_a_file() {
    let directory = tempfile::tempdir().unwrap();
    let main = directory.path().join("rabbitmq.conf");
    std::fs::write(&main, "disk_free_limit.absolute = 3").unwrap();
    let overrides = [
        ("disk_free_limit.relative", "2"),
        ("disk_free_limit.absolute", "4"),
    ]
    .map(|(key, value)| (key.to_owned(), value.to_owned()));
    let limit = |overrides| {
        let loaded = Config::for_server(Some(&main), &|_| None, overrides).unwrap();
        (loaded.resources.disk_free_limit, loaded.warnings.len())
    };
    assert_eq!(limit(&overrides[..1]), (Limit::Relative(2.0), 0));
    assert_eq!(limit(&overrides[..]), (Limit::Absolute(4), 1));
}

#[test]
fn rejected_term_keeps_the_earlier_setting() {
    let main = "disk_free_limit.absolute = 3\ncluster_formation.classic_config.nodes.1 = r@a";
    let terms = r#"[{rabbit, [{disk_free_limit, "much"}, {cluster_nodes, {[r@b, []], disc}}]}]."#;
    let config = load(&[("rabbitmq.conf", main), ("advanced.config", terms)], &[]).unwrap();
    assert_eq!(config.resources.disk_free_limit, Limit::Absolute(3));
    assert_eq!(config.cluster.nodes, ["r@a"]);
    assert_eq!(config.warnings.len(), 2);
}

#[test]
fn literal_values_may_start_with_encrypted() {
    const VALUE: &str = "encrypted:x";
    let overrides = [("default_pass".to_owned(), VALUE.to_owned())];
    for result in [
        Config::for_server(None, &|_| None, &overrides).map_err(|error| error.to_string()),
        load(
            &[("rabbitmq.conf", "default_pass = $(<p)"), ("p", VALUE)],
            &[],
        ),
        conf("default_pass = $(P)", &[("P", VALUE)]),
        conf("", &[("RABBITMQ_DEFAULT_PASS", VALUE)]),
        advanced(r#"{default_pass, <<"encrypted:x">>}"#),
    ] {
        assert_eq!(result.unwrap().access.default_pass, VALUE);
    }
}

#[test]
fn distribution_interface_argument_is_followed() {
    let line = "-kernel inet_dist_use_interface {10,0,0,1}";
    let config = load(&[], &[(ARGUMENTS, line)]).unwrap();
    let interface = config.cluster.interface;
    assert_eq!(interface, Some([10, 0, 0, 1].into()));
}

#[test]
fn variables_of_consul_replace_its_keys_only_if_it_is_the_backend() {
    let keys = "cluster_formation.consul.host = file\ncluster_formation.consul.svc_tags.x = file\n\
                cluster_formation.peer_discovery_backend = ";
    let environment = [
        ("CONSUL_HOST", "agent"),
        ("CONSUL_PORT", "tcp://10.0.0.1:8501"),
        ("CONSUL_SVC_TAGS", "a, b"),
        ("CONSUL_SVC_TTL", ""),
    ];
    let consul = conf(&format!("{keys}consul"), &environment)
        .unwrap()
        .discovery
        .consul;
    assert_eq!(
        (&*consul.host, consul.port, consul.svc_ttl),
        ("agent", 8501, 30)
    );
    assert_eq!(Vec::from_iter(consul.svc_tags.values()), ["a", "b"]);
    assert_eq!(
        conf(&format!("{keys}etcd"), &environment)
            .unwrap()
            .ignored
            .len(),
        2
    );
}
