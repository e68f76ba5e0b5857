//! `reload_config`.

use leveret_ctl::protocol::{Failure, Output, exit};
use leveret_node::Node;
use serde_json::json;

pub fn run(node: &Node) -> super::Result {
    let failed = |error| {
        Failure::new(
            exit::DATA_ERROR,
            format!("the configuration was not reloaded: {error}"),
        )
    };
    let reloaded = crate::reload::run(node);
    // This reads renewed certificates, as SIGHUP does even if the configuration is invalid.
    let certificates = leveret_tls::status();
    let (changes, mut warnings) = reloaded.map_err(failed)?;
    warnings.extend(certificates.problems);
    let mut text = String::new();
    for (title, lines) in [
        ("Applied", &changes.applied),
        ("Not applied until the node restarts", &changes.need_restart),
        ("Without effect in Leveret", &changes.ignored),
    ] {
        section(&mut text, title, lines);
    }
    if text.is_empty() {
        text.push_str("No key has changed.\n");
    }
    section(&mut text, "Warnings", &warnings);
    let value = json!({
        "result": "ok", "node": node.name(), "applied": changes.applied,
        "need_restart": changes.need_restart, "ignored": changes.ignored, "warnings": warnings,
    });
    Ok(Output::Report { text, value }.into())
}

fn section(text: &mut String, title: &str, lines: &[String]) {
    if !lines.is_empty() {
        text.extend([title, ":\n"]);
        text.extend(lines.iter().flat_map(|line| ["  ", line, "\n"]));
    }
}
