//! Answers the admin requests that arrive on the inter-node port.

use std::sync::Arc;

use leveret_audit::{Origin, Via};
use leveret_ctl::commands::{Property, describe};
use leveret_ctl::parts;
use leveret_ctl::protocol::{Answer, Request};
use leveret_node::query_table::Handler;
use leveret_node::{AdminHandler, Node};
use serde_json::to_vec;

use super::forward::{ForwardedCommand, OK_START};
use super::handlers::{cluster_wide, connections, node_details, version_10};
use super::long_lists::{LongReply, NextPart, OpenLists};
use super::remote::long_reply;
use super::{audit, dispatch};
use crate::doctor;
use crate::status::query;

/// This crate's rows of the table of queries.
const HANDLERS: &[Handler] = leveret_node::handlers! {
    EndQuery, |node| node => [
        query::NodeStatus, query::Connections, query::Channels, query::Exchanges, query::Vhosts,
        query::VhostMessages, query::CloseConnection, query::QueueChanges, query::QueueRows,
        query::QueueMeasurements, query::QueueActivity, query::SoleConsumers, query::Peek,
        query::StreamPublishers, query::StreamConsumers, query::Shovels, query::RestartShovel,
        query::RecentLog, query::Logins, query::ForgetLogins, query::ForgetSamples, query::Trace,
        query::Traces, doctor::Probe, doctor::Service, doctor::QueueSymptoms,
        cluster_wide::CommandPart, connections::CloseAll, node_details::WholeNode,
        version_10::NodeDetails, query::FinishedShovels,
    ];
    EndProcess, |node| node => [NextPart];
};

/// Makes a node answer the admin requests of other nodes and of remote CLIs.
pub(crate) fn register(node: &Node) {
    leveret_node::set_build(crate::version::BUILD.as_str());
    node.set_admin_handler(Arc::new(Commands));
}

struct Commands;

impl AdminHandler for Commands {
    fn queries(&self) -> &'static [&'static [Handler]] {
        &[HANDLERS, leveret_federation::HANDLERS]
    }

    fn run_command(&self, node: &Node, command: &[u8]) -> Option<Vec<u8>> {
        let reply = run_forwarded(node, command)?;
        Some(OpenLists::part(node, reply, parts::is_offered(command)))
    }

    fn handle_external(&self, node: &Node, json: &[u8]) -> Result<Vec<u8>, String> {
        if let (Some(cursor), _) = parts::split(json) {
            return Ok(OpenLists::next_part(node, cursor)?);
        }
        let request = Request::parse(json).ok_or("not a request of the control protocol")?;
        let reply = long_reply(node, &request, "another machine, with the cookie");
        let reply = reply.map_err(|error| error.to_string())?;
        Ok(OpenLists::part(node, reply, parts::is_offered(json)))
    }
}

/// Runs a peer's command, and returns its reply once the change is durable. Returns `None` if the
/// request is malformed or may not be forwarded.
fn run_forwarded(node: &Node, request: &[u8]) -> Option<LongReply> {
    let ForwardedCommand { request, origin } = ForwardedCommand::decode(request)?;
    if describe(&request.verb).is(Property::SocketOnly) || request.flag("node") {
        return None;
    }
    let origin = || origin.unwrap_or_else(|| Origin::new(Via::Cookie, "", "another node"));
    let run = || dispatch::run_here(node, &request);
    match audit::run(node, &request, origin, run) {
        Ok(handled) => LongReply::new(handled, |handled| {
            let mut json = OK_START.to_vec();
            handled.write(node, &mut json)?;
            json.push(b'}');
            Ok(json)
        })
        .ok(),
        Err(failure) => to_vec(&Answer::Error(failure)).ok().map(LongReply::from),
    }
}

#[cfg(test)]
mod tests {
    use leveret_node::query::assert_released as pin;

    use super::*;

    #[test]
    fn each_name_has_one_row() {
        let higher = Commands.queries().iter().copied().flatten();
        let mut names = std::collections::BTreeSet::new();
        for row in leveret_node::query_table::HANDLERS.iter().chain(higher) {
            assert!(names.insert(row.name), "{}", row.name);
        }
    }

    /// The bytes are those of the encoders of b3758999.
    #[test]
    #[rustfmt::skip]
    fn queries_have_the_bytes_of_release_0_7_0() {
        let window = r#"{"range":{"age_s":1,"incr_s":1},"last_ms":5000}"#;
        let timed = |json: &str| json.replace("WINDOW", window);
        pin::<query::NodeStatus>(4, r#""Node""#);
        pin::<query::Connections>(4, r#"{"Connections":null}"#);
        pin::<query::Connections>(4, timed(r#"{"Connections":{"window":WINDOW,"of":["a -> b"]}}"#));
        pin::<query::Channels>(4, r#"{"Channels":[{"FromQueue":7},null]}"#);
        pin::<query::Exchanges>(4, timed(r#"{"Exchanges":["All",WINDOW]}"#));
        pin::<query::Vhosts>(4, timed(r#"{"Vhosts":{"bytes":null,"messages":WINDOW}}"#));
        pin::<query::VhostMessages>(4, r#"{"VhostMessages":null}"#);
        pin::<query::CloseConnection>(4, r#"{"Close":["fffffffffffffffffffffffffffffffa","why"]}"#);
        pin::<query::QueueChanges>(4, r#"{"QueueChanges":{"1":[2,3]}}"#);
        pin::<query::QueueRows>(4, r#"{"QueueRows":[7]}"#);
        pin::<query::QueueMeasurements>(4, r#"{"QueueDetails":7}"#);
        pin::<query::QueueActivity>(4, r#"{"QueueActivity":[7]}"#);
        pin::<query::SoleConsumers>(4, r#"{"SoleConsumers":[7,8]}"#);
        pin::<query::Peek>(4, r#"{"Peek":[256,7,{"skip":1,"count":2,"truncate":3,"auto":true}]}"#);
        pin::<query::StreamPublishers>(4, r#""StreamPublishers""#);
        pin::<query::StreamConsumers>(4, r#""StreamConsumers""#);
        pin::<query::Shovels>(4, r#""Shovels""#);
        pin::<query::RestartShovel>(4, r#"{"RestartShovel":["/","mover"]}"#);
        pin::<query::RecentLog>(4, r#"{"RecentLog":{"search":"disk","level":"warning","limit":5}}"#);
        pin::<query::Logins>(4, r#"{"Logins":{"by_source":true}}"#);
        pin::<query::ForgetLogins>(4, r#""ForgetLogins""#);
        pin::<query::ForgetSamples>(4, r#""ForgetSamples""#);
        pin::<query::Trace>(4, r#"{"Trace":{"asked":{"number":0,"vhost":"","message_id":null,"correlation_id":null,"queue":null,"seconds":0},"after":{}}}"#);
        pin::<query::Traces>(4, r#"{"Traces":"Files"}"#);
        pin::<doctor::Probe>(4, r#"{"Probe":{"window_s":60}}"#);
        pin::<doctor::Service>(4, r#"{"Service":{"window_s":60}}"#);
        pin::<doctor::QueueSymptoms>(4, r#"{"QueueSymptoms":{"window_s":60}}"#);
        pin::<version_10::NodeDetails>(4, r#"{"NodeDetails":{"is_full":true}}"#);
        pin::<cluster_wide::CommandPart>(2, r#"{"v":1,"verb":"list_channels","args":[],"options":{}}"#);
        pin::<NextPart>(5, b"\0\x07\0\0\0\0\0\0\xff");
    }
}
