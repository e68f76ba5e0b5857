//! `check_mirrors`: compares the digests of all replicas of the queues and the metadata.

use std::collections::BTreeSet;
use std::time::Duration;

use leveret_bytes::{GroupId, NodeId};
use leveret_cluster::METADATA_GROUP;
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::admin::{GroupCheck, Peers, ReplicaCheck, Verdict};
use leveret_node::{MirrorReport, Node};
use serde_json::{Value, json};

use super::checks::{queues_of, queues_where};
use super::cluster::kind_of;
use super::{Result, reply_timeout};

/// How long to wait for lagging replicas if `--timeout` is absent.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// Upper bound on the wait for lagging replicas.
const CATCH_UP_TIMEOUT_MAX: Duration = Duration::from_secs(3600);
/// Digest digits shown in the text output.
const DIGEST_DIGITS: usize = 16;

/// `check_mirrors`.
pub fn check(node: &Node, request: &Request) -> Result {
    let timeout = reply_timeout(request)
        .unwrap_or(CATCH_UP_TIMEOUT)
        .min(CATCH_UP_TIMEOUT_MAX);
    let Some(report) = node.admin().check_mirrors(timeout) else {
        let message = "Target node seems to be the only one in a single node cluster, the check does not apply";
        let value = json!({"result": "ok", "message": message, "groups": []});
        let text = format!("{message}\n");
        return Ok(Output::Report { text, value }.into());
    };
    answer(node, request, &report)
}

fn answer(node: &Node, request: &Request, report: &MirrorReport) -> Result {
    let (peers, groups) = (node.admin().peers(), &report.groups);
    let of = |verdict: Verdict| groups.iter().filter(move |g| g.verdict() == verdict);
    let value = |result: &str| {
        let groups: Vec<Value> = groups.iter().map(|g| value_of(peers, g)).collect();
        json!({"result": result, "groups": groups})
    };
    let lines = |verdict: Verdict| {
        let lines: Vec<String> = of(verdict).map(|g| line_of(peers, g)).collect();
        lines.join("\n")
    };
    let failed = |code, result, text: String, groups: &BTreeSet<GroupId>| {
        // Every queue depends on the metadata.
        let groups = Some(groups).filter(|groups| !groups.contains(&METADATA_GROUP));
        let (names, queues) = queues_of(node, request, groups);
        let mut value = value(result);
        value["queues"] = json!(queues);
        value["incomplete_groups"] = json!(report.incomplete);
        let heading = if names.is_empty() {
            ""
        } else {
            "\nAffected queues:"
        };
        Err(Failure::new(code, text + heading + &names).with_value(value))
    };
    let ids = |verdict| BTreeSet::from_iter(of(verdict).map(|check| check.group));
    let (different, unknown) = (ids(Verdict::Different), ids(Verdict::Unknown));
    if !different.is_empty() {
        let text = format!("Mirrors differ:\n{}", lines(Verdict::Different));
        return failed(exit::UNAVAILABLE, "error", text, &different);
    }
    if !unknown.is_empty() {
        let text = format!(
            "Not all mirrors could be compared:\n{}",
            lines(Verdict::Unknown)
        );
        return failed(exit::TEMPORARY, "unknown", text, &unknown);
    }
    if !report.incomplete.is_empty() {
        let text = format!(
            "Replicas are missing or behind in the groups {:?}. Stop no node, and run the check \
             again. A node must be running, not drained and without an alarm to receive a replica",
            Vec::from_iter(&report.incomplete)
        );
        return failed(exit::TEMPORARY, "unknown", text, &report.incomplete);
    }
    if !report.lacking.is_empty() {
        let (names, queues) =
            queues_where(node, request, &|queue| report.lacking.contains(&queue.id));
        let is_moving = |id| node.topology().moves().wishes.contains_key(id);
        let (code, result, advice) = if report.lacking.iter().all(is_moving) {
            (
                exit::TEMPORARY,
                "unknown",
                "They are moving; run the check again",
            )
        } else {
            (
                exit::UNAVAILABLE,
                "error",
                "Run apply_replica_policies to move them",
            )
        };
        let mut value = value(result);
        value["queues"] = json!(queues);
        let text = format!("These queues have fewer replicas than they ask for. {advice}:{names}");
        return Err(Failure::new(code, text).with_value(value));
    }
    let mut text = format!("All mirrors are equal in {} groups", groups.len());
    let needed = report.needed_nodes.iter();
    text.extend(needed.map(|(name, reason)| format!(". Do not stop {name}: {reason}")));
    text.push('\n');
    if request.flag("verbose") {
        text += &format!("{}\n", lines(Verdict::Equal));
    }
    let mut value = value("ok");
    value["unsafe_to_stop"] = json!(report.needed_nodes);
    Ok(Output::Report { text, value }.into())
}

fn line_of(peers: &Peers, check: &GroupCheck) -> String {
    let member = |(node, member): (&NodeId, &ReplicaCheck)| {
        let name = peers.name_of(*node);
        match member {
            ReplicaCheck::Seen(seen) => {
                let digits = seen.digest.get(..DIGEST_DIGITS).unwrap_or(&seen.digest);
                format!("{name} at index {}: {digits}", seen.index)
            }
            ReplicaCheck::Behind => format!("{name}: behind, did not reach the index in time"),
            ReplicaCheck::Silent => format!("{name}: does not answer"),
        }
    };
    let members: Vec<String> = check.members.iter().map(member).collect();
    format!(
        "Group: {} ({}), {}",
        check.group,
        kind_of(check.group),
        members.join(", ")
    )
}

fn value_of(peers: &Peers, check: &GroupCheck) -> Value {
    let member = |(node, member): (&NodeId, &ReplicaCheck)| {
        let name = peers.name_of(*node);
        match member {
            ReplicaCheck::Seen(seen) => json!({
                "node": name, "state": "seen", "index": seen.index, "digest": seen.digest,
                "took_us": seen.took_us,
            }),
            ReplicaCheck::Behind => json!({"node": name, "state": "behind"}),
            ReplicaCheck::Silent => json!({"node": name, "state": "silent"}),
        }
    };
    let result = match check.verdict() {
        Verdict::Equal => "equal",
        Verdict::Different => "different",
        Verdict::Unknown => "unknown",
    };
    json!({
        "group": check.group, "kind": kind_of(check.group), "result": result,
        "members": check.members.iter().map(member).collect::<Vec<_>>(),
    })
}
