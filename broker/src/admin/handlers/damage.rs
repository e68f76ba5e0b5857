//! `scrub`, `check_damage` and `acknowledge_damage`.

use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::Node;
use leveret_stats::DamageReport;
use serde_json::json;

use super::checks::Visibility;
use super::{Result, checks};

pub fn scrub(node: &Node, request: &Request) -> Result {
    let report = node.scrubber().scrub(request.flag("full-speed"));
    let report = report.map_err(|why| Failure::new(exit::TEMPORARY, why.to_string()))?;
    let (text, value) = (report.to_string(), json!(report));
    Ok(Output::Report { text, value }.into())
}

fn hide_foreign_queues(reports: &mut [DamageReport], visibility: &Visibility) {
    if matches!(visibility, Visibility::All) {
        return;
    }
    for report in reports {
        // These lines are free text, which can name any queue.
        report.recent.clear();
        for loss in &mut report.losses {
            if !loss.queue.is_empty() && !visibility.shows(&loss.vhost) {
                "(hidden)".clone_into(&mut loss.queue);
            }
        }
    }
}

pub fn check(node: &Node, request: &Request) -> Result {
    let mut reports = node.scrubber().damage_reports();
    hide_foreign_queues(&mut reports, &Visibility::of(request));
    let problems = Vec::from_iter(reports.iter().flat_map(DamageReport::problems));
    if problems.is_empty() {
        let nodes = node.admin().overview().nodes().into_iter();
        let mut unchecked = Vec::from_iter(nodes.map(|status| status.name));
        unchecked.retain(|name| reports.iter().all(|report| report.node != *name));
        let mut text = "No node reports lost or unreadable data".to_owned();
        let mut value = json!({"result": "ok"});
        if !unchecked.is_empty() {
            text += &format!(
                ". Not checked, for lack of an answer: {}",
                unchecked.join(", ")
            );
            value["unchecked_nodes"] = json!(unchecked);
        }
        text.push('\n');
        return Ok(Output::Report { text, value }.into());
    }
    let value = json!({"result": "error", "nodes": reports});
    Err(checks::failed(problems.join("\n"), value))
}

pub fn acknowledge(node: &Node) -> Result {
    let reports = node.scrubber().acknowledge_damage();
    let reports = reports.map_err(|why| Failure::new(exit::UNAVAILABLE, why.to_string()))?;
    let losses = reports.iter().flat_map(|report| &report.losses);
    let text = String::from_iter(losses.map(|loss| format!("Acknowledged: {loss}\n")));
    let value = json!({"result": "ok", "nodes": reports});
    Ok(Output::Report { text, value }.into())
}
