//! TLS diagnostics: `certificates` and `tls_versions`.

use leveret_ctl::protocol::Output;
use leveret_node::Node;
use leveret_tls::certificates_as_text;
use serde_json::{Value, json};

use super::Result;
use super::node::{listener_lines, listeners_value};
use crate::status::certificates::tls_files;
use crate::status::report::listeners;

/// `certificates`: the certificate and CA bundle of each TLS listener.
pub fn certificates(node: &Node) -> Result {
    let (mut text, mut all) = (String::new(), Vec::new());
    let files = tls_files(node);
    for listener in listeners(node) {
        let of_port = files.iter().find(|f| f.port == listener.address.port());
        let Some(files) = of_port else { continue };
        let own = certificates_as_text(&files.certificate);
        let authorities = files.authorities.as_deref().and_then(certificates_as_text);
        let listener = [listener];
        text.push_str(&listener_lines(&listener));
        for (name, pem) in [("certificate", &own), ("authorities", &authorities)] {
            let pem = pem.as_deref().unwrap_or("(none)\n");
            text.push_str(&format!("{name}:\n{pem}"));
        }
        if let Some(Value::Object(mut fields)) =
            listeners_value(node.name(), &listener).get(0).cloned()
        {
            fields.insert("certfile".to_owned(), json!(own));
            fields.insert("cacertfile".to_owned(), json!(authorities));
            all.push(Value::Object(fields));
        }
    }
    let value = Value::Array(all);
    Ok(Output::Report { text, value }.into())
}

/// `tls_versions`: all built-in versions, including those that settings disable.
pub fn versions() -> Result {
    let versions = ["tlsv1.3", "tlsv1.2"];
    let text = versions.map(|version| format!("{version}\n")).concat();
    let value = json!({"versions": versions});
    Ok(Output::Report { text, value }.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_keys_are_not_shown() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("pem");
        let one = "-----BEGIN CERTIFICATE-----\nAA==\n-----END CERTIFICATE-----\n";
        let key = "-----BEGIN PRIVATE KEY-----\nc2VjcmV0\n-----END PRIVATE KEY-----\n";
        std::fs::write(&path, format!("{key}{one}# a note\n{key}{one}{key}")).expect("writes");
        assert_eq!(certificates_as_text(&path), Some(format!("{one}{one}")));
        assert_eq!(certificates_as_text(&dir.path().join("none")), None);
    }
}
