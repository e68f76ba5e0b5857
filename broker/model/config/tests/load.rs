//! Tests of real configuration files, of the precedence of settings, and of the error message for
//! each mistake.

use std::fs;
use std::path::{Path, PathBuf};

use leveret_config::{
    CertLogin, Config, ConfigError, Limit, ListenAddr, ListenHost, LogFormat, LogLevel, Mechanism,
    PartitionHandling, PeerDiscovery,
};

fn from(text: &str) -> Config {
    Config::from_text(text, "test.conf").unwrap_or_else(|error| panic!("{error}"))
}

fn load(path: Option<&Path>, overrides: &[(String, String)]) -> Result<Config, ConfigError> {
    Config::for_server(path, &|_| None, overrides)
}

fn problems(text: &str) -> Vec<String> {
    match Config::from_text(text, "test.conf") {
        Ok(config) => panic!("no error, but {config:?}"),
        Err(ConfigError { problems }) => problems.iter().map(ToString::to_string).collect(),
    }
}

fn file(directory: &tempfile::TempDir, name: &str, text: &str) -> PathBuf {
    let path = directory.path().join(name);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, text).unwrap();
    path
}

#[test]
fn nothing_at_all_is_the_default() {
    let config = load(None, &[]).unwrap();
    assert_eq!(config, from(""));
    assert_eq!(config.net.tcp_listeners, [ListenAddr::loopback(5672)]);
}

#[test]
fn one_letter_units_are_decimal_only_in_the_keys_of_rabbitmq_4() {
    let sizes = |compatibility: &str| {
        let config = from(&format!(
            "disk_free_limit.absolute = 2G\n\
             journal.segment_size_bytes = 1M\n\
             leveret.compatibility = {compatibility}"
        ));
        let segment_bytes = config.journal.segment_size_bytes;
        (config.resources.disk_free_limit, segment_bytes)
    };
    assert_eq!(sizes("rabbitmq-3"), (Limit::Absolute(2 << 30), 1 << 20));
    let decimal = Limit::Absolute(2_000_000_000);
    assert_eq!(sizes("rabbitmq-4"), (decimal, 1 << 20));
}

#[test]
fn configuration_of_openstack_helm_loads() {
    let config = from(
        "cluster_formation.k8s.address_type = hostname\n\
         cluster_formation.k8s.host = kubernetes.default.svc.cluster.local\n\
         cluster_formation.node_cleanup.interval = 10\n\
         cluster_formation.node_cleanup.only_log_warning = true\n\
         cluster_formation.peer_discovery_backend = rabbit_peer_discovery_k8s\n\
         cluster_partition_handling = autoheal\n\
         listeners.tcp.1 = :::5672\n\
         loopback_users.guest = false\n\
         management.load_definitions = /dev/null\n\
         queue_leader_locator = balanced\n\
         management.listener.ip = ::\n\
         management.listener.port = 15672\n",
    );
    assert_eq!(config.discovery.backend, PeerDiscovery::Kubernetes);
    assert_eq!(config.net.tcp_listeners[0].to_string(), "[::]:5672");
}

#[test]
fn the_old_form_of_tls_for_the_management() {
    let ports = |text: &str| {
        let management = from(text).management;
        (management.port, management.tls_port)
    };
    let old = "management.listener.port = 15671\nmanagement.listener.ssl = true\n";
    assert_eq!(ports(old), (None, Some(15671)));
    assert_eq!(ports("management.listener.ssl = true"), (None, Some(15672)));
    let both = format!("{old}management.ssl.port = 1\n");
    assert_eq!(ports(&both), (Some(15671), Some(1)));
}

#[test]
fn a_configuration_from_the_field() {
    let config = from(
        "listeners.tcp.1 = 10.1.0.5:5672\n\
         management.listener.ip = 10.1.0.5\n\
         management.listener.port = 15672\n\
         prometheus.tcp.ip = 10.1.0.5\n\
         cluster_formation.peer_discovery_backend = rabbit_peer_discovery_classic_config\n\
         cluster_formation.classic_config.nodes.1 = rabbit@control01\n\
         cluster_formation.classic_config.nodes.2 = rabbit@control02\n\
         cluster_partition_handling = pause_minority\n\
         collect_statistics_interval = 30000\n\
         mnesia_table_loading_retry_limit = 10\n\
         vm_memory_high_watermark.absolute = 4GB\n\
         disk_free_limit.absolute = 2GB\n\
         deprecated_features.permit.management_metrics_collection = true\n\
         default_queue_type = quorum\n\
         log.console = true\n\
         log.file.level = warning\n\
         default_user = openstack\n\
         default_pass = secret # not so\n\
         consumer_timeout = 3600000\n",
    );
    assert_eq!(config.net.tcp_listeners.len(), 1);
    assert_eq!(config.net.tcp_listeners[0].to_string(), "10.1.0.5:5672");
    assert_eq!(
        config.cluster.nodes,
        ["rabbit@control01", "rabbit@control02"]
    );
    assert_eq!(
        config.cluster.partition_handling,
        PartitionHandling::PauseMinority
    );
    assert_eq!(
        config.resources.memory_high_watermark,
        Limit::Absolute(4_000_000_000)
    );
    assert_eq!(
        config.resources.disk_free_limit,
        Limit::Absolute(2_000_000_000)
    );
    assert_eq!(config.queues.consumer_timeout_ms, Some(3_600_000));
    assert_eq!(config.log.file_level, LogLevel::Warning);
    assert_eq!(config.access.default_user, "openstack");
    assert_eq!(config.access.default_pass, "secret");
    let ignored: Vec<_> = config
        .ignored
        .iter()
        .map(|i| (i.origin.as_str(), i.key.as_str()))
        .collect();
    assert!(ignored.contains(&("test.conf:9", "collect_statistics_interval")));
    assert!(ignored.contains(&(
        "test.conf:13",
        "deprecated_features.permit.management_metrics_collection"
    )));
    assert!(config.queues.defaults_to_quorum);
    assert!(!ignored.iter().any(|(_, key)| *key == "default_user"));
}

#[test]
fn https_listener_verifies_clients_with_any_server_certificate() {
    let with = |text: &str| {
        let amqp =
            "ssl_options.certfile = /\nssl_options.keyfile = /\nssl_options.cacertfile = /dev\n";
        let config = from(&format!("{amqp}management.ssl.port = 1\n{text}"));
        let tls = config.management.effective_tls(&config.tls);
        (tls.ca_file, tls.verify_peer, tls.require_peer_cert)
    };
    let path = |text: &str| Some(PathBuf::from(text));
    assert_eq!(with(""), (path("/dev"), false, false));
    let verify = "management.ssl.verify = verify_peer\n";
    assert_eq!(with(verify), (path("/dev"), true, false));
    let require = "management.ssl.fail_if_no_peer_cert = true\n";
    let must = format!("{verify}{require}");
    assert_eq!(with(&must), (path("/dev"), true, true));
    let authority = "management.ssl.cacertfile = /tmp\n";
    let both = format!("{authority}{verify}");
    assert_eq!(with(&both), (path("/tmp"), true, false));
    let own = "management.ssl.certfile = /\nmanagement.ssl.keyfile = /\n";
    assert_eq!(with(own), (None, false, false));
    let all = format!("{own}{authority}{must}");
    assert_eq!(with(&all), (path("/tmp"), true, true));
}

#[test]
fn unknown_keys_are_named_with_file_and_line_and_a_guess() {
    assert_eq!(
        problems("# first\nheartbeet = 60\n"),
        ["test.conf:2: unknown key `heartbeet`: did you mean `heartbeat`?"]
    );
    assert_eq!(
        problems("listener.tcp.default = 5672"),
        ["test.conf:1: unknown key `listener.tcp.default`: did you mean `listeners.tcp.default`?"]
    );
    assert_eq!(
        problems("disk_free_limit = 2GB"),
        [
            "test.conf:1: unknown key `disk_free_limit`: did you mean `disk_free_limit.absolute` or `disk_free_limit.relative`?"
        ]
    );
    assert_eq!(
        problems("no.such.thing = 1"),
        ["test.conf:1: unknown key `no.such.thing`"]
    );
    assert_eq!(
        problems("log.conection.level = debug"),
        ["test.conf:1: unknown key `log.conection.level`: did you mean `log.connection.level`?"]
    );
}

#[test]
fn error_for_a_bad_value_names_the_expected_form() {
    assert_eq!(
        problems("heartbeat = sixty"),
        ["test.conf:1: `heartbeat = sixty`: expected seconds, at least 0"]
    );
    assert_eq!(
        problems("listeners.tcp.default = 127.0.0.1"),
        ["test.conf:1: `listeners.tcp.default = 127.0.0.1`: expected `port` or `address:port`"]
    );
    assert_eq!(
        problems("proxy_protocol = yes"),
        ["test.conf:1: `proxy_protocol = yes`: expected `true` or `false`"]
    );
    assert_eq!(
        problems("log.console.stdio = tty"),
        ["test.conf:1: `log.console.stdio = tty`: expected `stdout` or `stderr`"]
    );
    assert_eq!(
        problems("load_definitions = /no/such/file.json"),
        [
            "test.conf:1: `load_definitions = /no/such/file.json`: expected the path of a file that can be read"
        ]
    );
    assert_eq!(problems("auth_backends.1 = amqp").len(), 1);
    assert_eq!(problems("ssl_options.crl_check = sometimes").len(), 1);
}

#[test]
fn problems_are_reported_together_up_to_a_limit() {
    assert_eq!(
        problems("heartbeat = x\nwrong line\nunknown = 1\nframe_max = y\n").len(),
        4
    );
    assert_eq!(problems(&"wrong line\n".repeat(1000)).len(), 20);
    let unknown: String = (0..1000).map(|n| format!("unknown{n} = 1\n")).collect();
    assert_eq!(problems(&unknown).len(), 20);
}

#[test]
fn a_later_setting_of_a_key_replaces_the_earlier_one() {
    let config = from("heartbeat = 10\nlisteners.tcp.1 = 1\nheartbeat = 20\nlisteners.tcp.1 = 2\n");
    assert_eq!(config.limits.heartbeat_s, 20);
    assert_eq!(
        config.net.tcp_listeners,
        [ListenAddr {
            host: ListenHost::All,
            port: 2
        }]
    );
}

#[test]
fn lists_replace_their_default() {
    let config = from(
        "listeners.tcp.local = 127.0.0.1:5672\nlisteners.tcp.six = [::1]:5673\n\
         auth_mechanisms.1 = EXTERNAL\nauth_mechanisms.2 = PLAIN\n\
         default_user_tags.monitoring = true\ndefault_user_tags.administrator = false\n\
         ssl_options.versions.1 = tlsv1.3\nssl_options.versions.2 = tlsv1.1\n",
    );
    assert_eq!(config.net.tcp_listeners.len(), 2);
    assert_eq!(
        config.access.mechanisms,
        [Mechanism::External, Mechanism::Plain]
    );
    assert_eq!(config.access.default_user_tags, ["monitoring"]);
    assert_eq!(config.tls.limits.suites(), [0x1301, 0x1302, 0x1303]);
}

#[test]
fn remote_default_user_opens_the_default_password_only_by_name() {
    // The user, whether its password is generated, and whether `guest` is confined with the default
    // password and with another.
    for (lines, expected) in [
        ("", ("admin", true, true, true)),
        ("loopback_users.other = false", ("admin", true, true, true)),
        ("default_user = app", ("app", true, true, true)),
        (
            "default_user = app\ndefault_pass = secret",
            ("app", false, true, true),
        ),
        ("default_pass = secret", ("guest", false, true, false)),
        (
            "default_user = guest\ndefault_pass = guest",
            ("guest", false, false, false),
        ),
        (
            "default_pass = guest\nloopback_users.guest = true",
            ("guest", false, true, true),
        ),
        (
            "loopback_users.guest = false",
            ("guest", false, false, false),
        ),
        ("loopback_users = none", ("guest", false, false, false)),
    ] {
        let access = from(&format!("leveret.remote_default_user = true\n{lines}")).access;
        let found = (
            access.default_user.as_str(),
            access.generates_password,
            access.confines("guest", b"guest"),
            access.confines("guest", b"secret"),
        );
        assert_eq!(found, expected, "{lines}");
    }
}

#[test]
fn loopback_users() {
    assert_eq!(from("").access.loopback_users, ["guest"]);
    assert_eq!(
        from("loopback_users.guest = true").access.loopback_users,
        ["guest"]
    );
    assert!(
        from("loopback_users.guest = false")
            .access
            .loopback_users
            .is_empty()
    );
    assert!(
        from("loopback_users = none")
            .access
            .loopback_users
            .is_empty()
    );
    assert_eq!(
        from("loopback_users.my\\.user = true")
            .access
            .loopback_users,
        ["guest", "my.user"]
    );
}

#[test]
fn none_goes_before_named_listeners_wherever_it_stands() {
    assert!(
        from("listeners.tcp = none\nlisteners.tcp.1 = 5672\n")
            .net
            .tcp_listeners
            .is_empty()
    );
    assert!(
        from("listeners.tcp.1 = 5672\nlisteners.tcp = none\n")
            .net
            .tcp_listeners
            .is_empty()
    );
}

#[test]
fn relative_goes_before_absolute() {
    let config =
        from("vm_memory_high_watermark.relative = 0.6\nvm_memory_high_watermark.absolute = 1GB");
    assert_eq!(config.resources.memory_high_watermark, Limit::Relative(0.6));
    assert_eq!(config.resources.memory_high_watermark.bytes(1000), 600);
    assert_eq!(config.resources.memory_budget(1000), 300);
    assert_eq!(
        from("leveret.memory_budget = 7")
            .resources
            .memory_budget(1000),
        7
    );
}

#[test]
fn dependent_settings_are_checked() {
    let missing = problems("\nlisteners.ssl.1 = 5671");
    assert_eq!(
        missing,
        ["test.conf:2: `listeners.ssl` needs `ssl_options.certfile`",]
    );
    for line in [
        "ssl_options.verify = verify_peer",
        "ssl_options.fail_if_no_peer_cert = true",
    ] {
        assert_eq!(
            problems(&format!("{line}\nmqtt.listeners.ssl.1 = 8883")).len(),
            1
        );
    }
    assert_eq!(problems("frame_max = 100").len(), 1);
    assert_eq!(from("frame_max = 0").limits.frame_max, 0);
}

#[test]
fn tls_files() {
    let directory = tempfile::tempdir().unwrap();
    let path = file(&directory, "any.pem", "not looked at here");
    let path = path.display();
    let config = from(&format!(
        "listeners.ssl.default = 5671\nssl_options.cacertfile = {path}\nssl_options.certfile = {path}\n\
         ssl_options.keyfile = {path}\nssl_options.verify = verify_peer\n\
         ssl_options.fail_if_no_peer_cert = true\nssl_cert_login_from = common_name\n\
         ssl_options.honor_cipher_order = true\n"
    ));
    assert!(config.tls.verify_peer && config.tls.require_peer_cert);
    assert_eq!(config.tls.login_from, CertLogin::CommonName);
    assert_eq!(config.ignored.len(), 1);
}

#[test]
fn conf_d_and_overrides_come_after_the_file() {
    let directory = tempfile::tempdir().unwrap();
    let main = file(
        &directory,
        "rabbitmq.conf",
        "heartbeat = 1\nframe_max = 8192\nchannel_max = 1\n",
    );
    file(
        &directory,
        "conf.d/20-b.conf",
        "heartbeat = 3\nlog.console.formatter = json\n",
    );
    file(
        &directory,
        "conf.d/10-a.conf",
        "heartbeat = 2\nframe_max = 16384\n",
    );
    file(&directory, "conf.d/30-c.conf.disabled", "heartbeat = 4\n");
    let config = load(Some(&main), &[]).unwrap();
    assert_eq!(
        (config.limits.heartbeat_s, config.limits.frame_max),
        (3, 16384)
    );
    assert_eq!(
        (config.limits.channel_max, config.log.console_format),
        (1, LogFormat::Json)
    );

    let set = |key: &str, value: &str| (key.to_owned(), value.to_owned());
    let overrides = [set("heartbeat", "9"), set("default_pass", "a # 'b'")];
    let config = load(Some(&main), &overrides).unwrap();
    assert_eq!(
        (config.limits.heartbeat_s, config.limits.frame_max),
        (9, 16384)
    );
    assert_eq!(config.access.default_pass, "a # 'b'");

    let error = load(None, &[set("hartbeat", "1"), set("no key", "1")]).unwrap_err();
    assert_eq!(
        error.to_string(),
        "--set: `no key` is not a key\n--set: unknown key `hartbeat`: did you mean `heartbeat`?"
    );

    let config = load(Some(&directory.path().join("conf.d")), &[]).unwrap();
    assert_eq!(config.limits.heartbeat_s, 3);
}

#[test]
fn included_files_and_values_from_files() {
    let directory = tempfile::tempdir().unwrap();
    file(&directory, "secret", "pass#word\n");
    file(
        &directory,
        "more/a.conf",
        "heartbeat = 5\ndefault_user = $(< ../secret )\n",
    );
    let main = file(
        &directory,
        "main.conf",
        "include more/*.conf\ndefault_pass = $(<secret)\nchannel_max = 7\n",
    );
    let config = load(Some(&main), &[]).unwrap();
    assert_eq!(config.access.default_pass, "pass#word");
    assert_eq!(config.access.default_user, "pass#word");
    assert_eq!(
        (config.limits.heartbeat_s, config.limits.channel_max),
        (5, 7)
    );

    let missing = file(&directory, "missing.conf", "default_pass = $(<nothing)\n");
    let error = load(Some(&missing), &[]).unwrap_err().to_string();
    assert!(
        error.contains("missing.conf:1: `default_pass`") && error.contains("nothing"),
        "{error}"
    );
}

#[test]
fn files_that_cannot_be_read() {
    let directory = tempfile::tempdir().unwrap();
    let itself = file(
        &directory,
        "itself.conf",
        "include itself.conf\nheartbeat = 1\n",
    );
    let error = load(Some(&itself), &[]).unwrap_err().to_string();
    assert!(
        error.contains("itself.conf:1: files include each other too deeply"),
        "{error}"
    );

    let absent = directory.path().join("absent.conf");
    let error = load(Some(&absent), &[]).unwrap_err().to_string();
    assert!(error.contains("absent.conf: cannot be read"), "{error}");

    let long = file(&directory, "long.conf", &"#\n".repeat(600_000));
    let error = load(Some(&long), &[]).unwrap_err().to_string();
    assert!(error.contains("long.conf: longer than"), "{error}");

    let binary = directory.path().join("binary.conf");
    fs::write(&binary, [0xff, 0xfe, 0x00]).unwrap();
    let error = load(Some(&binary), &[]).unwrap_err().to_string();
    assert!(
        error.contains("binary.conf: line 1 is not UTF-8"),
        "{error}"
    );
}

#[test]
fn files_are_utf8_or_marked_utf16() {
    let directory = tempfile::tempdir().unwrap();
    let utf16 = |text: &str| Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
    let main = directory.path().join("main.conf");
    let secret = directory.path().join("secret");
    fs::write(&main, utf16("\u{feff}default_pass = $(<secret)\r\n")).unwrap();
    fs::write(&secret, utf16("\u{feff}été\r\n")).unwrap();
    let config = load(Some(&main), &[]).unwrap();
    assert_eq!(config.access.default_pass, "été");

    for content in [utf16("tulip"), b"\xe9t\xe9".to_vec()] {
        fs::write(&secret, content).unwrap();
        let error = load(Some(&main), &[]).unwrap_err().to_string();
        let expected = "secret: line 1 is not UTF-8; save the file as UTF-8";
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn keys_of_a_registry_are_checked_only_if_it_is_the_backend() {
    let keys = "cluster_formation.consul.svc_ttl = soon\n\
                cluster_formation.consul.ssl_options.cacertfile = /missing\n";
    let with_backend = |name: &str| {
        let text = format!("{keys}cluster_formation.peer_discovery_backend = {name}");
        Config::from_text(&text, "test")
    };
    for other in ["classic_config", "etcd"] {
        assert_eq!(with_backend(other).unwrap().ignored.len(), 2);
    }
    let error = with_backend("rabbit_peer_discovery_consul").unwrap_err();
    assert_eq!(error.problems.len(), 2);
}
