//! Export and import of definitions, for the cluster or one virtual host.

use leveret_bytes::decode_text;
use leveret_stats::plan::{LISTED_MAX, Level, Rehearsal};
use leveret_topology::{Sections, Topology, json_input};
use serde_json::json;

use crate::call::Call;
use crate::reply::{Failure, Reply, Result};
use crate::stream::Pieces;
use crate::subjects::ImportReport;

/// Exports definitions. Passwords in parameter URIs are included only with `secrets=true`.
pub fn export(call: &Call) -> Result {
    let version = env!("CARGO_PKG_VERSION");
    let topology = call.topology();
    let found = match call.optional("vhost") {
        None => Some(topology.export_definitions(version)),
        Some(name) => Topology::export_vhost_definitions(&topology, name, version),
    };
    drop(topology);
    let found = found
        .ok_or_else(Failure::missing)?
        .with_cluster_name(&call.api.metadata.cluster_name())
        .with_rabbitmq_version(call.api.rabbitmq_version());
    let found = Pieces::new(found.into_pieces(call.is_set("secrets")));
    match call.query("download") {
        Some(name) => Ok(Reply::Download(found, name.to_owned())),
        None => Ok(Reply::Stream(found)),
    }
}

/// Splits `bytes` around the first `needle`.
fn split<'b>(bytes: &'b [u8], needle: &[u8]) -> Option<(&'b [u8], &'b [u8])> {
    let at = bytes.windows(needle.len()).position(|w| w == needle)?;
    Some((bytes.get(..at)?, bytes.get(at + needle.len()..)?))
}

/// Extracts the `file` part of a multipart form (RFC 7578), as sent by RabbitMQ's UI and `curl -F
/// file=@definitions.json`. Valid JSON never starts with a form's `--`.
fn uploaded(body: &[u8]) -> Option<&[u8]> {
    let (delimiter, mut rest) = split(body, b"\r\n").filter(|(d, _)| d.starts_with(b"--"))?;
    let end = [b"\r\n", delimiter].concat();
    loop {
        let (head, part) = split(rest, b"\r\n\r\n")?;
        let (content, further) = split(part, &end)?;
        let head = String::from_utf8_lossy(head).to_ascii_lowercase();
        // .NET's HttpClient does not quote the name.
        let mut fields = head.split([';', '\r', '\n']).map(str::trim);
        if fields.any(|field| matches!(field, "name=\"file\"" | "name=file")) {
            return Some(content);
        }
        rest = further;
    }
}

/// Refuses a cluster's definitions for one virtual host. The policies and limits of the others would
/// apply to its queues and drop their messages, and their shovels would run twice.
fn check_one_vhost(text: &str, target: &str) -> std::result::Result<(), Failure> {
    // The import itself reports a malformed file.
    let file = Sections::parse(text).unwrap_or_default();
    let items = |section| file.items(section).into_iter().flatten().flatten();
    let sections = ["exchanges", "policies", "parameters", "queues", "bindings"];
    let named = || {
        let objects = sections.into_iter().flat_map(items);
        objects.filter_map(|object| Some(object["vhost"].as_str()?.to_owned()))
    };
    let is_of_cluster = items("vhosts").chain(items("users")).next().is_some();
    let first = named().next();
    let is_mixed = named().any(|name| Some(name) != first);
    match named().find(|name| name != target) {
        Some(other) if is_of_cluster || is_mixed => Err(Failure::bad_request(format!(
            "these are the definitions of a whole cluster: the policies, limits and queues of \
             virtual host '{other:.255}' would apply in '{target}', and could drop its messages. Import \
             them into the cluster, or add ?force=true"
        ))),
        _ => Ok(()),
    }
}

/// Imports definitions. Objects imported before an error are kept.
pub fn import(call: &Call) -> Result {
    let vhost = call.optional("vhost");
    if vhost.is_some_and(|name| call.topology().vhost(name).is_none()) {
        return Err(Failure::not_found("vhost_not_found"));
    }
    let body = uploaded(&call.body).unwrap_or(&call.body);
    let text = decode_text(body).map_err(|error| Failure::bad_request(error.to_string()))?;
    let rehearsal = call.rehearsal.as_deref();
    let is_empty = text.trim().is_empty();
    if is_empty && rehearsal.is_none() && !call.is_set("report") {
        return Ok(Reply::Done);
    }
    let body = text.as_bytes();
    if !is_empty && json_input::check_syntax(body).is_err() {
        return Err(Failure::bad_request("failed_to_parse_json"));
    }
    if let Some(vhost) = vhost.filter(|_| !call.is_set("force")) {
        check_one_vhost(&text, vhost)?;
    }
    crate::restrictions::check_import(&call.api.config().restrictions.api, &text, vhost)?;
    let report = call
        .api
        .metadata
        .import(body, vhost, &call.caller.name, rehearsal)
        .map_err(Failure::bad_request)?;
    if let Some(rehearsal) = rehearsal {
        return Ok(planned(call, rehearsal, report));
    }
    if report.dropped > 0 {
        call.note_dropped(report.dropped);
    }
    let mut warnings = report.default_passwords;
    if call.is_set("report") {
        warnings.extend(report.warnings);
        let mut reply =
            json!({"objects": report.objects, "changed": report.changed, "warnings": warnings});
        if report.dropped > 0 {
            reply["dropped"] = report.dropped.into();
        }
        return Ok(Reply::Json(reply));
    }
    if warnings.is_empty() {
        return Ok(Reply::Done);
    }
    Ok(Reply::Json(json!({ "warnings": warnings })))
}

/// The fields that an import adds to its plan.
fn planned(call: &Call, rehearsal: &dyn Rehearsal, report: ImportReport) -> Reply {
    let ImportReport {
        objects,
        changed,
        mut replaced,
        warnings,
        ..
    } = report;
    let replaces_own_user = replaced.contains(&format!("user '{}'", call.caller.name));
    let (added, replacements) = (changed - replaced.len(), replaced.len());
    let mut policies = Vec::new();
    rehearsal.note(&mut |plan| {
        if replaces_own_user {
            plan.warn("The file replaces your own password and tags, which can lock you out.".into());
        }
        let text = format!(
            "Of the file's objects, this adds {added} and replaces {replacements}. Existing queues and \
             exchanges stay as they are."
        );
        plan.say(Level::Info, text);
        let has_policy = plan.effects.iter().any(|effect| effect.kind.ends_with("policy"));
        policies.extend(has_policy.then(|| json!({"object": "policies of the file"})));
    });
    let totals = json!({
        "objects": objects, "added": added, "replaced": replacements, "unchecked_policies": 0,
        "warnings": warnings.len(),
    });
    replaced.truncate(LISTED_MAX);
    Reply::Json(json!({
        "totals": totals, "replaced": replaced, "replaces_own_user": replaces_own_user,
        "policies": policies, "warnings": warnings,
    }))
}

#[cfg(test)]
mod tests {
    use super::uploaded;

    #[test]
    fn extracts_file_part_from_multipart_form() {
        let part = |name: &str, text: &str| {
            let head =
                format!("Content-Disposition: form-data; name=\"{name}\"; filename=\"file\"");
            format!("--b\r\n{head}\r\n\r\n{text}\r\n")
        };
        let form = part("redirect", "x") + &part("file", "{\"a\": 1}\n") + "--b--\r\n";
        assert_eq!(uploaded(form.as_bytes()), Some(&b"{\"a\": 1}\n"[..]));
        for end in 0..form.len() - 8 {
            assert_eq!(uploaded(&form.as_bytes()[..end]), None, "{end}");
        }
        let unquoted = form.replace("; name=\"file\"", ";name=file");
        assert_eq!(uploaded(unquoted.as_bytes()), uploaded(form.as_bytes()));
        let other = part("other", "{}") + "--b--\r\n";
        for none in ["", "{}", "--", "--\r\n", &other] {
            assert_eq!(uploaded(none.as_bytes()), None, "{none}");
        }
    }
}
