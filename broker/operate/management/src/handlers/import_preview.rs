//! The dry run of an import of definitions.

use leveret_topology::{Command, ImportOptions, ImportPlan, ImportStep, keep_passwords};
use serde_json::{Value, json};

use crate::call::Call;
use crate::reply::{Failure, Reply, Result};

/// Limit on the names and on the warnings in the reply.
const LISTED_MAX: usize = 100;
/// Limit on the policies whose effects are predicted. Each prediction copies the metadata.
const POLICIES_MAX: usize = 20;

/// Whether a step changes the login of the user who asks.
fn changes_own_login(call: &Call, step: &ImportStep) -> bool {
    matches!(&step.command, Command::PutUser(put) if *put.name == *call.caller.name)
}

/// Compares each object of a file with the present metadata. It does not predict refusals, and each
/// policy's effect is the one that it would have without the others.
pub(super) fn preview(call: &Call, text: &str, vhost: Option<&str>) -> Result {
    let options = ImportOptions {
        vhost,
        user: None,
        salt: &mut Default::default,
    };
    let plan = ImportPlan::new(text, options, call.api.metadata.password_hashing());
    let plan = plan.map_err(|error| Failure::bad_request(error.to_string()))?;
    let objects = plan.steps.len();
    let mut warnings = plan.warnings;
    let mut replaced = Vec::new();
    let mut policies = Vec::new();
    let mut added = 0;
    let mut replaces_own_user = false;
    for mut step in plan.steps {
        let topology = call.topology();
        if let Command::SetParameter(set) = &mut step.command
            && let Some(vhost) = topology.vhost(&set.vhost)
            && let Some(present) = vhost.parameter(&set.component, &set.name)
        {
            keep_passwords(&mut set.value, present);
        }
        if let Some(difference) = step.conflict(&topology) {
            let object = &step.object;
            warnings.push(format!(
                "{object}: it exists and stays unchanged: {difference}"
            ));
            continue;
        }
        if step.is_in_effect(&topology) {
            continue;
        }
        if step.command.overwrites(&topology) {
            replaces_own_user |= changes_own_login(call, &step);
            replaced.push(step.object.clone());
        } else {
            added += 1;
        }
        if matches!(&step.command, Command::SetPolicy(set) if topology.vhost(&set.vhost).is_some())
        {
            policies.push(step);
        }
    }
    let effect = |step: &ImportStep| {
        let preview = call.api.metadata.preview_policy(&step.command).ok()?;
        Some(json!({
            "object": step.object, "totals": preview["totals"],
            "unknown_nodes": preview["unknown_nodes"],
        }))
    };
    let effects: Vec<Value> = policies
        .iter()
        .take(POLICIES_MAX)
        .filter_map(effect)
        .collect();
    let totals = json!({
        "objects": objects, "added": added, "replaced": replaced.len(),
        "unchecked_policies": policies.len() - effects.len(), "warnings": warnings.len(),
    });
    replaced.truncate(LISTED_MAX);
    warnings.truncate(LISTED_MAX);
    Ok(Reply::Json(json!({
        "totals": totals, "replaced": replaced, "replaces_own_user": replaces_own_user,
        "policies": effects, "warnings": warnings,
    })))
}
