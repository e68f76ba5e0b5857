//! Checks of settings that depend on each other, and warnings about valid but surprising ones.

use crate::draft::Draft;
use crate::files::Setting;
use crate::keys::PATTERN_VALIDATOR;
use crate::reader::is_invisible;

/// Reports each conflict to `problem`, with the first words of the key at fault and the error.
pub(crate) fn conflicts(config: &Draft, mut problem: impl FnMut(&str, &str)) {
    tls(config, &mut problem);
    if (1..4096).contains(&config.limits.frame_max) {
        problem(
            "frame_max",
            "`frame_max`: expected 0 (unlimited) or at least 4096 bytes",
        );
    }
    if !config.journal.segment_size_bytes.is_multiple_of(4096) {
        let key = "journal.segment_size_bytes";
        problem(key, &format!("`{key}` must be a multiple of 4096"));
    }

    for (key, path) in [
        ("management.path_prefix", &config.management.path),
        ("prometheus.path", &config.prometheus.path),
    ] {
        // The router takes these for patterns, and panics on most of them.
        let is_pattern = |part: &str| part.starts_with([':', '*']) || part.contains(['{', '}']);
        if path.split('/').any(is_pattern) {
            let text = "must have no braces, and no part that starts with `:` or `*`";
            problem(key, &format!("`{key}` {text}"));
        }
    }

    let backend = "credential_validator.validation_backend";
    if config.needs_password_pattern && config.restrictions.passwords.pattern.is_none() {
        let text = format!("`{backend} = {PATTERN_VALIDATOR}` needs `credential_validator.regexp`");
        problem(backend, &text);
    }
    if !config.net.tls_listeners.is_empty() {
        for key in &config.trust_store_keys {
            let text = format!(
                "`{key}` is not supported. Leveret has no list of trusted client certificates; \
                 use `ssl_options.cacertfile` and `ssl_options.verify = verify_peer`"
            );
            problem(key, &text);
        }
    }
    for error in config.auth.missing_ldap_queries() {
        problem("auth_ldap.servers", &error);
    }
    if config.access.default_user.is_empty() {
        problem("default_user", "`default_user` is empty");
    }
    if config.access.default_vhost.is_empty() {
        problem("default_vhost", "`default_vhost` is empty");
    }
}

fn tls(config: &Draft, problem: &mut impl FnMut(&str, &str)) {
    let tls = &config.tls;
    let has_listener = !config.net.tls_listeners.is_empty();
    if has_listener && tls.cert_file.is_none() {
        problem(
            "listeners.ssl",
            "`listeners.ssl` needs `ssl_options.certfile`",
        );
    }
    for (name, certificate) in tls.sni.iter() {
        if certificate.cert_file.is_none() {
            let text = format!("`ssl_options.sni.{name}` needs `ssl_options.sni.{name}.certfile`");
            problem("ssl_options.sni", &text);
        }
    }
    let is_used = config.has_tls_listener();
    if is_used && tls.verify_peer && tls.ca_file.is_none() {
        problem(
            "ssl_options.verify",
            "`ssl_options.verify = verify_peer` needs `ssl_options.cacertfile`",
        );
    }
    if is_used && tls.require_peer_cert && !tls.verify_peer {
        problem(
            "ssl_options.fail_if_no_peer_cert",
            "`ssl_options.fail_if_no_peer_cert` needs `ssl_options.verify = verify_peer`",
        );
    }
    let management = config.management.effective_tls(tls).verify_peer;
    for (prefix, files, verifies) in [
        ("ssl_options", &tls.files, tls.verify_peer),
        ("management.ssl", &config.management_files, management),
        (
            "management.listener.ssl_opts",
            &config.old_management_files,
            management,
        ),
        (
            "prometheus.ssl",
            &config.prometheus.tls.files,
            config.prometheus.effective_tls(tls).verify_peer,
        ),
    ] {
        let key = format!("{prefix}.crl_check");
        if is_used && !verifies && files.crl_check.as_ref().is_some_and(|mode| mode != "false") {
            problem(
                &key,
                &format!("`{key}` needs `{prefix}.verify = verify_peer`"),
            );
        }
    }
    if !config.cluster.encrypts && config.cluster.tls.cert_file.is_some() {
        problem(
            "cluster.encryption",
            "`cluster.encryption = false` contradicts the certificate in `cluster.ssl_options`",
        );
    }
    let mut unusable = Vec::from_iter(config.cluster.tls.limits.problem());
    unusable.extend(tls.limits.problem().filter(|_| has_listener));
    for (name, http) in [
        ("management", &config.management),
        ("prometheus", &config.prometheus),
    ] {
        if http.tls_port.is_none() {
            continue;
        }
        let effective = http.effective_tls(tls);
        unusable.extend(effective.limits.problem());
        if http.tls.require_peer_cert && !effective.verify_peer {
            let text = format!(
                "`{name}.ssl.fail_if_no_peer_cert` needs `{name}.ssl.verify = verify_peer`"
            );
            problem(name, &text);
        }
    }
    unusable.dedup();
    for (key, text) in unusable {
        problem(key, &text);
    }
}

/// Returns a warning if the value has characters that its author probably did not mean to include.
/// RabbitMQ keeps them too. The warning does not quote the value, which may be a secret.
pub(crate) fn stray_characters(setting: &Setting) -> Option<String> {
    const QUOTES: [char; 6] = [
        '"', '\u{201c}', '\u{201d}', '\u{201e}', '\u{2018}', '\u{2019}',
    ];
    let Setting { key, value, .. } = setting;
    if setting.is_literal {
        return None;
    }
    if let Some(c) = value.chars().find(|c| is_invisible(*c)) {
        return Some(format!(
            "the value of `{key}` contains the invisible character U+{:04X}; remove it unless it \
             is meant",
            u32::from(c)
        ));
    }
    let is_quoted = value.starts_with(QUOTES) && value.ends_with(QUOTES);
    (is_quoted || value.starts_with('\'')).then(|| {
        format!(
            "the quotes are part of the value of `{key}`; only a pair of single quotes (') \
             encloses a value"
        )
    })
}
