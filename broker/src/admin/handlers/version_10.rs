//! The forms that this crate exchanges with release 0.7.0. They go when version 10 is not served.

use leveret_audit::Origin;
use leveret_ctl::protocol::{Output, Request};
use leveret_node::Node;
use leveret_node::query::{Bytes, Codec, Form, Json, LIST_TIMEOUT, Query};
use leveret_stats::NodeReport;
use leveret_stats::version_10::NodeRest;

use super::connections::{CloseAll, closed};
use super::node_details;
use crate::status::queries;

/// The option in which a forwarded command names its sender.
pub(crate) const ORIGIN: &str = "origin";

/// Puts the sender of a forwarded command among its options.
pub(crate) fn put_origin(request: &mut Request, origin: &Origin) {
    let json = serde_json::to_string(origin).unwrap_or_default();
    request.options.insert(ORIGIN.to_owned(), json);
}

/// Takes the sender out of a forwarded command's options.
pub(crate) fn take_origin(request: &mut Request) -> Option<Origin> {
    serde_json::from_str(&request.options.remove(ORIGIN)?).ok()
}

/// The codec of the answer to [`CloseAll`]. Version 10 answers with the command's output.
pub(crate) struct ClosedCount;

impl Codec<usize> for ClosedCount {
    fn encode(count: usize, form: Form) -> Option<Vec<u8>> {
        match form {
            Form::Named => Json::encode(count, form),
            Form::Version10 => Json::encode(closed(count), form),
        }
    }

    fn decode(bytes: Bytes, form: Form) -> Option<usize> {
        if form == Form::Named {
            return Json::decode(bytes, form);
        }
        let Output::Value(text) = Json::decode(bytes, form)? else {
            return None;
        };
        let count = text.strip_prefix("Closed ")?.strip_suffix(" connections")?;
        count.parse().ok()
    }
}

/// Answers a part of a command if it stands for a [`CloseAll`].
pub(super) fn close_all(node: &Node, request: &Request) -> Option<Bytes> {
    let query = (request.verb == "close_all_connections").then(|| CloseAll(request.clone()))?;
    Some(ClosedCount::encode(query.answer(node)?, Form::Version10)?.into())
}

leveret_node::queries! {
    /// The node's name, and the fields that its answer to `NodeStatus` lacks.
    pub(crate) struct NodeDetails { is_full: bool }
    fn answer(&self, node: &Node) -> Option<(String, NodeRest)> {
        Some((node.name().to_owned(), NodeRest::of(&node_details::own(node, self.is_full))))
    }
}

/// The whole reports of all nodes, by two queries. A node that answers only the first counts as
/// unreachable.
pub(super) fn nodes(node: &Node, is_full: bool) -> Vec<NodeReport> {
    let mut all = queries::nodes(node);
    let asked = node.nodes().send_to_peers(&NodeDetails { is_full });
    let mut answers = Vec::from_iter(asked.wait(LIST_TIMEOUT).values());
    for report in all.iter_mut().filter(|report| report.running) {
        if report.name == node.name() {
            node_details::add(node, report, is_full);
            continue;
        }
        let answer = answers
            .extract_if(.., |(name, _)| *name == report.name)
            .next();
        let whole = answer.and_then(|(_, rest)| rest.complete(report));
        *report = whole.unwrap_or_else(|| NodeReport {
            name: report.name.clone(),
            silent: true,
            maintenance: report.maintenance,
            ..NodeReport::default()
        });
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_of_closed_connections_is_a_sentence_only_in_version_10() {
        let sentence = r#"{"value":"Closed 7 connections"}"#;
        for (form, sent) in [(Form::Version10, sentence), (Form::Named, "7")] {
            assert_eq!(ClosedCount::encode(7, form).unwrap(), sent.as_bytes());
            assert_eq!(ClosedCount::decode(sent.into(), form), Some(7));
        }
    }
}
