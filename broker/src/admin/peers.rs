//! Answers the admin requests that arrive on the inter-node port.

use std::io::ErrorKind;
use std::sync::Arc;

use leveret_audit::{Origin, Via};
use leveret_ctl::commands::{Property, describe};
use leveret_ctl::protocol::{Answer, Request};
use leveret_management::{ApiSlot, Reach, Traces};
use leveret_node::{AdminHandler, AdminRequest, Node};
use leveret_stats::wire::{NodeRest, SentChannel, SentConnection, SentQueue};
use serde_json::to_vec;

use super::forward::{ForwardedCommand, OK_START};
use super::long_lists::{LongReply, OpenLists};
use super::remote::long_reply;
use super::{audit, dispatch, handlers};
use crate::status::query::StatusQuery;
use crate::status::{activity, queries, queues, report, streams};
use crate::{doctor, shovels};

/// Makes a node answer the admin requests of other nodes and of remote CLIs.
pub(crate) fn register(node: &Node) {
    leveret_node::set_build(crate::version::BUILD.as_str());
    node.set_admin_handler(Arc::new(Handler));
}

struct Handler;

impl AdminHandler for Handler {
    fn handle(&self, node: &Node, request: AdminRequest<'_>) -> Option<Vec<u8>> {
        match request {
            AdminRequest::Command(json) => answer_command(node, json),
            AdminRequest::CommandPart(json) => answer_here(node, json),
            AdminRequest::Query(json) => answer_query(node, json),
            AdminRequest::SearchStep(_) | AdminRequest::ToolQuery(_) => {
                node.messages().answer_request(request)
            }
        }
    }

    fn handle_external(&self, node: &Node, request: &[u8]) -> Result<Vec<u8>, String> {
        let transport = "another machine, with the cookie";
        let run = || {
            let malformed = || std::io::Error::other("not a request of the control protocol");
            long_reply(
                node,
                &Request::parse(request).ok_or_else(malformed)?,
                transport,
            )
        };
        OpenLists::answer(node, request, run).map_err(|error| error.to_string())
    }
}

/// Runs this node's part of a cluster-wide command and returns the output as JSON. Returns `None`
/// if the command is not cluster-wide or fails.
fn answer_here(node: &Node, request: &[u8]) -> Option<Vec<u8>> {
    let request: Request = serde_json::from_slice(request).ok()?;
    if !describe(&request.verb).is(Property::ClusterWide) {
        return None;
    }
    let handled = handlers::handle_local(node, &request).ok()?;
    let mut json = Vec::new();
    handled.write(node, &mut json).ok().map(|()| json)
}

/// Runs a command forwarded by a peer and returns the encoded answer once the change is durable.
/// Returns `None` if the request is malformed or may not be forwarded.
fn answer_command(node: &Node, request: &[u8]) -> Option<Vec<u8>> {
    let run = || run_forwarded(node, request).ok_or(ErrorKind::InvalidInput.into());
    OpenLists::answer(node, request, run).ok()
}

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

/// Answers a peer's query in JSON, or returns `None` if it cannot be decoded. This blocks, so it
/// must not run on a thread that serves connections.
pub fn answer_query(node: &Node, body: &[u8]) -> Option<Vec<u8>> {
    if let Ok(query) = serde_json::from_slice(body) {
        answer_status_query(node, query)
    } else if let Ok(query) = serde_json::from_slice(body) {
        node.answer_query(query)
    } else {
        leveret_federation::answer_request(node, body)
    }
}

fn answer_status_query(node: &Node, query: StatusQuery) -> Option<Vec<u8>> {
    let (here, name) = (Reach::Here, node.name());
    let answer = match query {
        StatusQuery::Node => to_vec(&report::own(node)),
        StatusQuery::Connections(samples) => {
            let own = queries::connections(node, here, samples);
            to_vec(&Vec::from_iter(own.map(SentConnection::from)))
        }
        StatusQuery::Channels(which, window) => {
            let own = report::channels(node, &which, window).into_iter();
            to_vec(&Vec::from_iter(own.map(SentChannel::from)))
        }
        StatusQuery::Exchanges(which, window) => {
            to_vec(&queries::exchanges(node, here, which, window))
        }
        StatusQuery::Vhosts { bytes, messages } => {
            to_vec(&queries::vhosts(node, here, bytes, messages))
        }
        StatusQuery::Trace(poll) => to_vec(&poll.execute(node)),
        StatusQuery::CloseConnection(id, reason) => {
            to_vec(&queries::close_local(node, id, &reason))
        }
        StatusQuery::QueueChanges(cursors) => to_vec(&queues::own_changes(node, &cursors)),
        StatusQuery::QueueRows(ids) => {
            let own = queues::own_page(node, &ids);
            to_vec(&Vec::from_iter(own.map(SentQueue::from)))
        }
        StatusQuery::StreamPublishers => to_vec(&streams::own(node).publishers()),
        StatusQuery::StreamConsumers => to_vec(&streams::own(node).consumers()),
        StatusQuery::RecentLog(query) => to_vec(&queries::recent_log(node, name, &query)?),
        StatusQuery::Shovels => to_vec(&shovels::reports(node)),
        StatusQuery::RestartShovel(vhost, shovel) => {
            to_vec(&shovels::of(node).restart(&vhost, &shovel))
        }
        StatusQuery::Logins { by_source } => to_vec(&queries::logins_of(node, name, by_source)?),
        StatusQuery::ForgetLogins => {
            queries::forget_logins(node, name);
            to_vec(&())
        }
        StatusQuery::ForgetSamples => {
            queries::forget_samples(node, Some(name));
            to_vec(&())
        }
        StatusQuery::Traces(request) => {
            let api = node.extension::<ApiSlot>().get()?;
            to_vec(&Traces::answer(&api, request))
        }
        StatusQuery::Peek(group, queue, peek) => {
            to_vec(&queries::peek_local(node, group, queue, &peek)?)
        }
        StatusQuery::QueueMeasurements(only) => {
            to_vec(&Vec::from_iter(node.queue_reports().measurements(only)))
        }
        StatusQuery::QueueActivity(ids) => to_vec(&activity::own(node).of_queues(&ids)),
        StatusQuery::QueueSymptoms { window_s } => to_vec(&doctor::symptoms::own(node, window_s)),
        StatusQuery::SoleConsumers(ids) => to_vec(&queues::own_sole_consumers(node, &ids)),
        StatusQuery::VhostMessages(window) => to_vec(&node.connections().vhost_messages(window)),
        StatusQuery::NodeRest { is_full } => {
            let own = handlers::node_details::own(node, is_full);
            to_vec(&(name, NodeRest::of(&own)))
        }
        StatusQuery::Probe { window_s } => to_vec(&doctor::probe::own(node, window_s)),
        StatusQuery::Service { window_s } => to_vec(&doctor::service::own(node, window_s)),
    };
    answer.ok()
}
