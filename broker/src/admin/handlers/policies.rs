//! Policies and operator policies.

use leveret_ctl::fixed_columns::POLICIES as COLUMNS;
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_management::policies_of;
use leveret_node::Node;
use leveret_topology::setting::{self, Setting};
use leveret_topology::{ApplyTo, Name, Policy, SetPolicy, Topology, VHost};
use serde_json::{Value, json};

use super::checks::{failed, passed};
use super::moves::naming_shrunk_queues;
use super::operations::{CliBackend, changed, find_vhost, operations, vhost_to_clear};
use super::{Result, arg, expect_vhost, json_object, rows};

fn parse_policy(node: &Node, request: &Request, operator: bool) -> Result<SetPolicy> {
    let vhost = request.vhost();
    expect_vhost(&node.topology(), vhost)?;
    let definition = json_object(arg(request, 2)?, "definition not an object")?;
    let apply_to = request.option("apply-to").unwrap_or("all");
    let apply_to = ApplyTo::from_name(apply_to).ok_or_else(|| {
        let text = format!(
            "Validation failed\n\napply-to '{apply_to}' unrecognised; should be 'queues', \
             'exchanges' or 'all'\n"
        );
        Failure::new(exit::UNAVAILABLE, text)
    })?;
    let priority = request.option("priority").and_then(|p| p.parse().ok());
    Ok(SetPolicy {
        vhost: Name::from(vhost),
        name: Name::from(arg(request, 0)?),
        operator,
        pattern: arg(request, 1)?.to_owned(),
        definition,
        priority: priority.unwrap_or(0),
        apply_to,
        is_explicit: true,
        kept_for: Vec::new(),
    })
}

pub fn set(backend: CliBackend<'_>, request: &Request, operator: bool) -> Result {
    let node = backend.node;
    let set = parse_policy(node, request, operator)?;
    naming_shrunk_queues(node, || changed(operations(backend).set_policy(set)))
}

pub fn clear(backend: CliBackend<'_>, request: &Request, operator: bool) -> Result {
    let node = backend.node;
    let vhost = vhost_to_clear(backend, request.vhost())?;
    naming_shrunk_queues(node, || {
        changed(vhost.clear_policy(arg(request, 0)?, operator))
    })
}

fn row(vhost: &VHost, policy: &Policy) -> Vec<Value> {
    vec![
        json!(vhost.name()),
        json!(policy.name),
        json!(policy.pattern.source()),
        json!(policy.apply_to.as_str()),
        json!(Value::Object(policy.definition.clone()).to_string()),
        json!(policy.priority),
    ]
}

pub fn list(node: &Node, request: &Request, operator: bool) -> Result {
    let topology = node.topology();
    let vhost = expect_vhost(&topology, request.vhost())?;
    let all = policies_of(vhost, operator).into_iter();
    rows(&COLUMNS, all.map(|policy| row(vhost, policy)).collect())
}

/// `list_policies_that_match`. The first policy is the one that applies.
pub fn list_matching(node: &Node, request: &Request) -> Result {
    let (topology, name) = (node.topology(), arg(request, 0)?);
    let vhost = expect_vhost(&topology, request.vhost())?;
    let mut all = Vec::from_iter(policies_of(vhost, false));
    match request.option("object-type").unwrap_or("queue") {
        "queue" => {
            let queue = topology
                .expect_queue(request.vhost(), name)
                .map_err(super::refused)?;
            all.retain(|policy| policy.fits(queue));
        }
        "exchange" => {
            topology
                .expect_exchange(request.vhost(), name)
                .map_err(super::refused)?;
            all.retain(|policy| policy.matches_exchange(name));
        }
        _ => {
            return Err(Failure::new(
                exit::DATA_ERROR,
                "--object-type must be queue or exchange",
            ));
        }
    }
    all.sort_by(|a, b| (b.priority, &a.name).cmp(&(a.priority, &b.name)));
    rows(
        &COLUMNS,
        all.into_iter().map(|policy| row(vhost, policy)).collect(),
    )
}

/// The policies of all virtual hosts that set `ha-mode`.
fn mirroring(topology: &Topology, operator: bool) -> Vec<(&VHost, &Policy)> {
    let all = topology.vhosts().flat_map(|vhost| {
        let policies = policies_of(vhost, operator).into_iter();
        policies.map(move |policy| (vhost, policy))
    });
    let asks = |policy: &Policy| policy.definition.contains_key(setting::HA_MODE.key);
    all.filter(|(_, policy)| asks(policy)).collect()
}

/// `list_policies_with_classic_queue_mirroring` and its operator policy variant.
pub fn list_mirroring(node: &Node, operator: bool) -> Result {
    let topology = node.topology();
    let all = mirroring(&topology, operator).into_iter();
    let all = all.map(|(vhost, policy)| row(vhost, policy));
    rows(&COLUMNS, all.collect())
}

/// `check_if_cluster_has_classic_queue_mirroring_policy`. Such policies must be removed before a
/// move to RabbitMQ 4. Leveret tolerates them.
pub fn check_mirroring(node: &Node) -> Result {
    let topology = node.topology();
    let (policies, operators) = (mirroring(&topology, false), mirroring(&topology, true));
    if policies.is_empty() && operators.is_empty() {
        let text = "Cluster reported no policies that enable classic queue mirroring";
        return passed(text.to_owned());
    }
    let line = |kind: &str, policy: &Policy| {
        format!("{kind} {} enables classic queue mirroring", policy.name)
    };
    let lines = policies.iter().map(|(_, policy)| line("Policy", policy));
    let of_operators = operators.iter();
    let lines = lines.chain(of_operators.map(|(_, policy)| line("Operator policy", policy)));
    let values = |all: &[(&VHost, &Policy)]| -> Value {
        let one = |(vhost, policy): &(&VHost, &Policy)| {
            let fields = COLUMNS.iter().map(|name| (*name).to_owned());
            Value::Object(fields.zip(row(vhost, policy)).collect())
        };
        all.iter().map(one).collect()
    };
    let value = json!({
        "result": "error",
        "policies": values(&policies),
        "operator_policies": values(&operators),
        "message": "Cluster reported policies enabling classic queue mirroring",
    });
    Err(failed(lines.collect::<Vec<_>>().join("\n"), value))
}

/// `remove_classic_queue_mirroring_from_policies`. A policy with no other keys is deleted.
pub fn remove_mirroring(node: &Node) -> Result {
    let mut changes = Vec::new();
    {
        let topology = node.topology();
        for vhost in topology.vhosts() {
            let policies = vhost.policies().map(|policy| (policy, false));
            let operators = vhost.operator_policies().map(|policy| (policy, true));
            for (policy, operator) in policies.chain(operators) {
                let mut definition = policy.definition.clone();
                definition
                    .retain(|key, _| !Setting::of_key(key).is_some_and(Setting::is_mirroring));
                if definition.len() == policy.definition.len() {
                    continue;
                }
                changes.push(SetPolicy {
                    vhost: vhost.name().clone(),
                    name: policy.name.clone(),
                    operator,
                    pattern: policy.pattern.source().to_owned(),
                    definition,
                    priority: policy.priority,
                    apply_to: policy.apply_to,
                    is_explicit: false,
                    kept_for: policy.kept_for.clone(),
                });
            }
        }
    }
    naming_shrunk_queues(node, || {
        for set in changes {
            if set.definition.is_empty() {
                changed(find_vhost(node, &set.vhost)?.clear_policy(&set.name, set.operator))?
            } else {
                changed(operations(node).set_policy(set))?
            };
        }
        Ok(Output::Done.into())
    })
}
