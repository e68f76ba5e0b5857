use super::*;

#[test]
fn changed_fields_and_added_keys_both_count() {
    let mut released = Config::from_text("heartbeat = 5\ndefault_vhost = a", "test").unwrap();
    released.limits.heartbeat_s = 7;
    released.access.default_vhost = "b".into();
    released.given.push(("cluster.zone".into(), "east".into()));
    let config = Configuration::from_released(&released);
    assert_eq!(config.limits.heartbeat_s, 7);
    assert_eq!(config.event_exchange.vhost, "b");
    assert_eq!(config.placement.zone, "east");
    assert_eq!(config.to_released(), released);
}

#[test]
fn missing_ca_file_stays_configured() {
    let mut released = Config::default();
    let key = "auth_ldap.ssl_options.cacertfile";
    released.given.push((key.into(), "/no/such/file".into()));
    let tls = Configuration::from_released(&released).auth.ldap.tls;
    assert_eq!(tls.cacertfile, Some("/no/such/file".into()));
}

#[test]
fn unknown_revocation_mode_checks_the_whole_chain() {
    let mut released = Config::default();
    released
        .given
        .push(("ssl_options.crl_check".into(), "on".into()));
    let files = released.restrictions().amqp_tls.files;
    assert_eq!(files.crl_check.as_deref(), Some("true"));
}
