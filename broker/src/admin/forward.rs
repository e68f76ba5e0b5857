//! Forwards a command to the node named by `--node`.

use std::io::{self, Write};
use std::time::Duration;

use leveret_audit::Origin;
use leveret_bytes::NodeId;
use leveret_ctl::commands::{Property, describe};
use leveret_ctl::parts::{self, Cursor};
use leveret_ctl::protocol::{Answer, Failure, Request, exit};
use leveret_node::query::Form;
use leveret_node::{Node, RunCommand};
use serde::{Deserialize, Serialize};

use super::audit;
use super::handlers::{Handled, version_10};
use super::long_lists::{NextPart, PART_TIMEOUT};

/// Default `--timeout` of a forwarded command.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(300);
/// The start of the JSON of an [`Answer::Ok`].
pub(super) const OK_START: &[u8] = br#"{"ok":"#;
/// A peer's answer of more bytes than this is passed on unparsed.
const LONG_BYTES: usize = 64 << 10;

/// A command for another node.
#[derive(Serialize, Deserialize)]
pub(super) struct ForwardedCommand {
    #[serde(flatten)]
    pub request: Request,
    /// The sender, for the audit trail of the receiving node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
}

impl ForwardedCommand {
    fn encode(mut self, form: Form) -> RunCommand {
        self.request.options.remove("node");
        // A client must not name the sender itself.
        self.request.options.remove(version_10::ORIGIN);
        if let Some(origin) = self.origin.take_if(|_| form == Form::Version10) {
            version_10::put_origin(&mut self.request, &origin);
        }
        RunCommand(parts::offer(&self).into())
    }

    pub(super) fn decode(json: &[u8]) -> Option<Self> {
        let Self {
            mut request,
            origin,
        } = serde_json::from_slice(json).ok()?;
        let origin = version_10::take_origin(&mut request).or(origin);
        Some(Self { request, origin })
    }
}

/// Forwards a request to the node named by `--node`, and returns that node's name and result.
/// Returns `None` if the request is for this node.
///
/// # Errors
/// Fails if the node is unknown, does not answer or rejects the command.
pub fn forward_if_remote(
    node: &Node,
    request: &Request,
) -> Result<Option<(String, Handled)>, Failure> {
    let Some(wanted) = request.option("node") else {
        return Ok(None);
    };
    if name_matches(node.name(), wanted) {
        return Ok(None);
    }
    let peers = node.admin().peers();
    let Some(id) = peers.find(|name| name_matches(name, wanted)) else {
        return Err(unreachable(
            wanted,
            node.name(),
            "it is not a member of this cluster",
        ));
    };
    let name = peers.name_of(id);
    if describe(&request.verb).is(Property::SocketOnly) {
        let text = format!("'{}' must be run on the host of node {name}", request.verb);
        return Err(Failure::new(exit::UNAVAILABLE, text));
    }
    let origin = leveret_audit::current_origin();
    let names_origin = origin.is_some();
    let command = ForwardedCommand {
        request: request.clone(),
        origin,
    }
    .encode(node.nodes().form());
    let seconds = request.option("timeout").and_then(|t| t.parse().ok());
    let timeout = seconds
        .filter(|s| *s > 0)
        .map_or(FORWARD_TIMEOUT, Duration::from_secs);
    let mut answer = node.nodes().ask_peer(id, &command, timeout);
    if answer.is_some() && names_origin && audit::is_audited(request) {
        leveret_audit::recorded_elsewhere();
    }
    if let Some((Some(cursor), json)) = answer.as_deref().map(parts::split)
        && let Some(first) = json.strip_prefix(OK_START).map(<[u8]>::to_vec)
    {
        let handled = Handled::streamed(move |node, out| {
            out.write_all(&first)?;
            pass_on_parts(node, id, cursor, out)
        });
        return Ok(Some((name, handled)));
    }
    let is_long = |json: &mut bytes::Bytes| json.len() > LONG_BYTES && json.starts_with(OK_START);
    if let Some(json) = answer.take_if(is_long) {
        // Parsed, it would take many times its size.
        let output = json.slice(OK_START.len()..json.len() - 1);
        let handled = Handled::streamed(move |_, out| out.write_all(&output));
        return Ok(Some((name, handled)));
    }
    let answer = answer.and_then(|bytes| serde_json::from_slice::<Answer>(&bytes).ok());
    match answer {
        Some(Answer::Ok(output)) => Ok(Some((name, output.into()))),
        Some(Answer::Error(failure)) => Err(failure),
        None => Err(unreachable(&name, node.name(), "it does not answer")),
    }
}

/// Writes the rest of a peer's output. It asks for each part once `out` has taken the previous one.
fn pass_on_parts(
    node: &Node,
    peer: NodeId,
    mut cursor: Cursor,
    out: &mut dyn Write,
) -> io::Result<()> {
    loop {
        let [_, id @ ..] = cursor;
        let part = node
            .nodes()
            .ask_peer(peer, &NextPart(u64::from_le_bytes(id)), PART_TIMEOUT);
        let part = part.ok_or_else(|| io::Error::other("the node stopped sending the list"))?;
        match parts::split(&part) {
            (Some(next), json) => {
                out.write_all(json)?;
                cursor = next;
            }
            (None, json) => return out.write_all(json.strip_suffix(b"}").unwrap_or(json)),
        }
    }
}

/// Whether `wanted` is the node's full name or the part before the `@`.
fn name_matches(name: &str, wanted: &str) -> bool {
    name == wanted
        || name
            .split_once('@')
            .is_some_and(|(short, _)| short == wanted)
}

fn unreachable(wanted: &str, asked: &str, why: &str) -> Failure {
    let text = format!(
        "Error: unable to perform an operation on node '{wanted}'. Please see diagnostics information and suggestions below.\n\n\
         Most common reasons for this are:\n\n \
         * Target node is not running, or not reachable from node {asked}, which was asked\n \
         * It has another name: see 'cluster_status'\n\n\
         DIAGNOSTICS\n===========\n\nattempted to contact: [{wanted}]\n\n{wanted}:\n  * node {asked} says: {why}"
    );
    Failure::plain(exit::UNAVAILABLE, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_matches_full_or_short_name() {
        for (wanted, is) in [
            ("rabbit@host1", true),
            ("rabbit", true),
            ("rabbit@host", false),
            ("rabbit@", false),
            ("host1", false),
            ("", false),
        ] {
            assert_eq!(name_matches("rabbit@host1", wanted), is, "{wanted}");
        }
    }

    /// The JSON was printed with the types of f5272a5a, by a copy of its lines that add the origin.
    #[test]
    fn forwarded_command_has_the_bytes_of_release_0_4_0() {
        let released = r#"{"v":1,"verb":"stop_app","args":[],"options":{"origin":"{\"via\":\"http\",\"user\":\"ops\",\"source\":\"::1\"}"}}"#;
        let command = ForwardedCommand::decode(released.as_bytes()).unwrap();
        assert_eq!(
            command.origin,
            Some(Origin::new(leveret_audit::Via::Http, "ops", "::1"))
        );
        assert!(command.request.options.is_empty());
        let mut expected: serde_json::Value = serde_json::from_str(released).unwrap();
        expected["takes_parts"] = true.into();
        let named = command.encode(Form::Named).0;
        assert!(named.windows(12).any(|part| part == br#""options":{}"#));
        let encoded = ForwardedCommand::decode(&named)
            .unwrap()
            .encode(Form::Version10);
        let encoded: serde_json::Value = serde_json::from_slice(&encoded.0).unwrap();
        assert_eq!(encoded, expected);
    }
}
