use super::*;
use crate::files::Settings;

fn ports(config: &Config) -> Vec<String> {
    let of = |protocol: Protocol| {
        let net = config.listener(protocol)?.net;
        let all = net.tcp_listeners.into_iter().chain(net.tls_listeners);
        Some(all.map(move |address| format!("{} {address}", protocol.key())))
    };
    Protocol::OPTIONAL
        .into_iter()
        .filter_map(of)
        .flatten()
        .collect()
}

fn conf(text: &str) -> Config {
    Config::from_text(text, "a.conf").unwrap()
}

#[test]
fn only_a_plugin_or_a_listener_key_opens_a_port() {
    for (text, expected) in [
        ("mqtt.prefetch = 5\nweb_stomp.ws_frame = binary", ""),
        ("leveret.plugins.mqtt = true", "mqtt 127.0.0.1:1883"),
        ("leveret.plugins.mqtt = true\nmqtt.listeners.tcp = none", ""),
        (
            "leveret.plugins.web_stomp = true",
            "stomp 127.0.0.1:61613, web_stomp 127.0.0.1:15674",
        ),
        ("stomp.listeners.ssl.1 = 7", "stomp 7"),
        ("web_mqtt.tcp.port = 7", "web_mqtt 127.0.0.1:7"),
        ("web_mqtt.tcp.ip = 0.0.0.0", "web_mqtt 0.0.0.0:15675"),
        (
            "leveret.plugins.all_interfaces = true\nleveret.plugins.web_stomp = true\nweb_mqtt.tcp.port = 7",
            "stomp 61613, web_mqtt 127.0.0.1:7, web_stomp 15674",
        ),
    ] {
        assert_eq!(ports(&conf(text)).join(", "), expected, "{text}");
    }
}

#[test]
fn bad_key_or_value_stops_the_start_although_its_protocol_is_off() {
    for bad in [
        "mqtt.allow_anonymous = no",
        "mqtt.allow_anonymus = false",
        "mqtt.default_pass = $(UNSET)",
        "mqtt.listeners.tcp.2 = nowhere",
        "web_stomp.tcp.port = x",
        "anonymous_login_pass = $(UNSET)",
        "link_max_per_session = x",
    ] {
        let error = Config::from_text(bad, "a.conf").unwrap_err().to_string();
        assert!(error.contains(bad.split(' ').next().unwrap()), "{error}");
    }
}

#[test]
fn encrypted_value_stops_the_start_only_if_its_protocol_is_to_listen() {
    let encrypted = "mqtt.default_pass = encrypted:AAAA";
    let config = conf(&format!("stomp.listeners.tcp.1 = 7\n{encrypted}"));
    assert_eq!(ports(&config), ["stomp 7"]);
    let mut enabled_later = config.protocols.clone();
    enabled_later.enable(Protocol::WebMqtt);
    let listener = config.listener_with(Protocol::WebMqtt, &enabled_later);
    assert!(listener.is_none());
    for request in ["leveret.plugins.web_mqtt = true", "web_mqtt.tcp.port = 7"] {
        let error = Config::from_text(&format!("{request}\n{encrypted}"), "a.conf").unwrap_err();
        assert!(error.to_string().contains("a.conf:2"), "{error}");
    }
}

#[test]
fn erlang_terms_configure_the_protocols() {
    let mut settings = Settings::text_only();
    let terms = r#"[{rabbitmq_mqtt, [{allow_anonymous, 3}]},
        {rabbitmq_stomp, [{tcp_listeners, [8]}, {default_user, [{login, "a"}, {passcode, "b"}]}]},
        {rabbitmq_web_stomp, [{tcp_config, [{port, 9}]}]}]."#;
    settings.add_terms(terms, "advanced.config");
    let config = crate::load::apply(settings, &|_| None).unwrap();
    assert_eq!(ports(&config), ["stomp 8", "web_stomp 127.0.0.1:9"]);
    assert_eq!(
        config.protocols.anonymous_login(Protocol::WebStomp),
        Some(("a", "b"))
    );
}

#[test]
fn anonymous_logins_follow_their_keys() {
    for (text, expected) in [
        ("", [true; 3]),
        ("anonymous_login_user = none", [false; 3]),
        ("auth_mechanisms.1 = PLAIN", [false, true, true]),
        ("amqp1_0.default_user = none", [false, true, true]),
        ("mqtt.allow_anonymous = false", [true, false, true]),
        ("mqtt.allow_anonymous = False", [true, false, true]),
    ] {
        let all = conf(text).protocols;
        let protocols = [Protocol::Amqp, Protocol::WebMqtt, Protocol::Stomp];
        assert_eq!(
            protocols.map(|protocol| all.anonymous_login(protocol).is_some()),
            expected,
            "{text}"
        );
        for like_amqp in [Protocol::Stream, Protocol::WebAmqp] {
            let login = all.anonymous_login(like_amqp);
            assert_eq!(login, all.anonymous_login(Protocol::Amqp), "{text}");
        }
    }
}

#[test]
fn booleans_have_any_case_and_text_keeps_its_own() {
    let config = conf(
        "management.listener.ssl = TRUE\nmanagement.enable_uaa = False\ndefault_pass = True\n\
         loopback_users.guest = FALSE\nstomp.implicit_connect = On",
    );
    assert_eq!(config.management.tls_port, Some(15672));
    assert_eq!(config.access.default_pass, "True");
    assert!(config.access.loopback_users.is_empty());
    assert!(config.protocols.stomp.implicit_connect);
}
