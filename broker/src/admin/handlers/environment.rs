//! Diagnostics of the node's environment: command line, configured peers, host names, cookie hash
//! and cipher suites.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use leveret_cluster::wire::hello::Cookie;
use leveret_ctl::protocol::{Failure, Output, exit};
use leveret_node::Node;
use serde_json::json;

use super::Result;
use super::diagnostics::is_secret;

fn lines(all: &[String]) -> String {
    all.iter().map(|line| format!("{line}\n")).collect()
}

/// Masks the value of a secret setting in a command line word.
fn mask_secret(word: &str) -> String {
    let setting = word.strip_prefix("--set=").unwrap_or(word);
    match setting.split_once('=') {
        Some((key, value)) if is_secret(key) || leveret_config::has_url_credentials(value) => {
            format!("{key}=********")
        }
        _ => word.to_owned(),
    }
}

/// `command_line_arguments`.
pub fn arguments() -> Result {
    let words = std::env::args_os().map(|word| mask_secret(&word.to_string_lossy()));
    let words: Vec<String> = words.collect();
    let text = lines(&words);
    Ok(Output::Report {
        text,
        value: json!(words),
    }
    .into())
}

/// `discover_peers`: the nodes listed in the configuration.
pub fn peers(node: &Node) -> Result {
    let named = &node.config().cluster.nodes;
    if named.is_empty() {
        return Ok(Output::Message("No peers discovered".to_owned()).into());
    }
    let text = lines(named);
    Ok(Output::Report {
        text,
        value: json!(named),
    }
    .into())
}

/// `erlang_cookie_hash`: the hash that RabbitMQ would print for the same cookie.
pub fn cookie_hash(node: &Node) -> Result {
    let config = node.config();
    let file = config.cluster.cookie_file.as_deref();
    let file = file.ok_or_else(|| {
        let text = "the node has no cookie: cluster.cookie_file is not set";
        Failure::new(exit::UNAVAILABLE, text)
    })?;
    let cookie = Cookie::load(file).map_err(|e| Failure::new(exit::SOFTWARE, e.to_string()))?;
    let hash = STANDARD.encode(cookie.md5());
    let text = format!("{hash}\n");
    let value = json!({"result": "ok", "value": hash});
    Ok(Output::Report { text, value }.into())
}

/// Converts an IANA cipher suite name to OpenSSL's, such as `ECDHE-RSA-AES256-GCM-SHA384`.
fn openssl(name: &str) -> String {
    if let Some(rest) = name.strip_prefix("TLS13_") {
        return format!("TLS_{rest}");
    }
    let name = name.trim_start_matches("TLS_").replace("_WITH_", "_");
    let name = match name.strip_suffix("POLY1305_SHA256") {
        Some(rest) => format!("{rest}POLY1305"),
        None => name.replace("AES_", "AES"),
    };
    name.replace('_', "-")
}

/// `cipher_suites`: all built-in TLS 1.3 and 1.2 suites, including those that settings disable.
pub fn cipher_suites() -> Result {
    let provider = leveret_tls::provider();
    let suites = provider.cipher_suites.iter();
    let names: Vec<String> = suites
        .filter_map(|suite| Some(openssl(suite.suite().as_str()?)))
        .collect();
    let text = lines(&names);
    let value = json!({"cipher_suites": names});
    Ok(Output::Report { text, value }.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_on_the_command_line_are_not_shown() {
        for word in ["default_pass=hare", "--set=default_pass=hare"] {
            assert_eq!(mask_secret(word), "default_pass=********");
        }
        assert_eq!(mask_secret("--set=heartbeat=60"), "--set=heartbeat=60");
        assert_eq!(mask_secret("server"), "server");
    }

    #[test]
    fn cipher_suites_have_the_names_of_openssl() {
        for (name, as_openssl) in [
            ("TLS13_AES_256_GCM_SHA384", "TLS_AES_256_GCM_SHA384"),
            (
                "TLS13_CHACHA20_POLY1305_SHA256",
                "TLS_CHACHA20_POLY1305_SHA256",
            ),
            (
                "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
                "ECDHE-RSA-AES128-GCM-SHA256",
            ),
            (
                "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
                "ECDHE-ECDSA-CHACHA20-POLY1305",
            ),
        ] {
            assert_eq!(openssl(name), as_openssl);
        }
    }
}
