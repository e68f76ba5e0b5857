//! Runtime parameters of vhosts, and global parameters.

use leveret_amqp_codec::ReplyCode;
use serde_json::Value;

use crate::command::{ClearGlobalParameter, ClearParameter, SetGlobalParameter, SetParameter};
use crate::limits::VhostLimits;
use crate::ops::vhosts::{no_such_vhost, parse_limits};
use crate::outcome::Outcome;
use crate::refusal::Refusal;
use crate::state::{Topology, VHost};

/// The component whose only parameter, `limits`, holds the vhost's limits.
pub(crate) const VHOST_LIMITS: &str = "vhost-limits";

/// Components whose parameters are stored for other crates to interpret.
const COMPONENTS: &[&str] = &["federation-upstream", "federation-upstream-set", "shovel"];

/// The maximum number of parameters in a vhost, and of global parameters.
const PARAMETERS_MAX: usize = 10_000;

/// The maximum nesting depth of a value. The JSON parser accepts 127 levels, including those of the
/// enclosing command or snapshot.
const DEPTH_MAX: usize = 32;

impl Topology {
    pub(super) fn apply_set_parameter(&mut self, set: &SetParameter) -> Result<Outcome, Refusal> {
        let vhost = self.vhost_of_parameter(&set.vhost, &set.component)?;
        if set.component == VHOST_LIMITS {
            vhost.limits = match &set.value {
                Value::Object(limits) => parse_limits(limits)?,
                // RabbitMQ exports an empty list after the last limit is cleared.
                Value::Array(list) if list.is_empty() => VhostLimits::default(),
                _ => return Err(validation_failed("limits not a list")),
            };
            return Ok(Outcome {
                access_changed: true,
                ..changed()
            });
        }
        check_depth(&set.value)?;
        let key = (set.component.clone(), set.name.clone());
        if vhost.parameters.len() >= PARAMETERS_MAX && !vhost.parameters.contains_key(&key) {
            return Err(too_many());
        }
        vhost.parameters.insert(key, set.value.clone());
        Ok(changed())
    }

    pub(super) fn apply_clear_parameter(
        &mut self,
        clear: &ClearParameter,
    ) -> Result<Outcome, Refusal> {
        let vhost = self.vhost_of_parameter(&clear.vhost, &clear.component)?;
        if clear.component == VHOST_LIMITS {
            if vhost.limits.is_empty() {
                return Err(no_such_parameter());
            }
            vhost.limits = VhostLimits::default();
            return Ok(Outcome {
                access_changed: true,
                ..changed()
            });
        }
        match vhost
            .parameters
            .remove(&(clear.component.clone(), clear.name.clone()))
        {
            Some(_) => Ok(changed()),
            None => Err(no_such_parameter()),
        }
    }

    fn vhost_of_parameter(&mut self, vhost: &str, component: &str) -> Result<&mut VHost, Refusal> {
        if component == "policy" || component == "operator_policy" {
            let text = match component {
                "policy" => "policies may not be set or cleared as parameters",
                _ => "operator policies may not be set or cleared as parameters",
            };
            return Err(Refusal::precondition(text));
        }
        if component != VHOST_LIMITS && !COMPONENTS.contains(&component) {
            return Err(validation_failed(&format!(
                "component {component} not found"
            )));
        }
        self.vhosts
            .get_mut(vhost)
            .ok_or_else(|| no_such_vhost(vhost))
    }

    pub(super) fn apply_set_global_parameter(
        &mut self,
        set: &SetGlobalParameter,
    ) -> Result<Outcome, Refusal> {
        check_depth(&set.value)?;
        let parameters = &mut self.global_parameters;
        if parameters.len() >= PARAMETERS_MAX && !parameters.contains_key(&set.name) {
            return Err(too_many());
        }
        parameters.insert(set.name.clone(), set.value.clone());
        Ok(changed())
    }

    pub(super) fn apply_clear_global_parameter(
        &mut self,
        clear: &ClearGlobalParameter,
    ) -> Result<Outcome, Refusal> {
        match self.global_parameters.remove(&clear.name) {
            Some(_) => Ok(changed()),
            None => Err(no_such_parameter()),
        }
    }
}

fn changed() -> Outcome {
    Outcome {
        changed: true,
        ..Outcome::default()
    }
}

fn check_depth(value: &Value) -> Result<(), Refusal> {
    if is_deeper(value, DEPTH_MAX) {
        Err(validation_failed(&format!(
            "value nested deeper than {DEPTH_MAX} levels"
        )))
    } else {
        Ok(())
    }
}

/// Whether `value` nests more than `levels` lists and objects.
fn is_deeper(value: &Value, levels: usize) -> bool {
    match value {
        Value::Array(values) => levels == 0 || values.iter().any(|v| is_deeper(v, levels - 1)),
        Value::Object(fields) => levels == 0 || fields.values().any(|v| is_deeper(v, levels - 1)),
        _ => false,
    }
}

fn too_many() -> Refusal {
    Refusal::precondition(format!("more than {PARAMETERS_MAX} parameters"))
}

/// 404 for a parameter or policy that does not exist.
pub(super) fn no_such_parameter() -> Refusal {
    Refusal::new(ReplyCode::NotFound, "Parameter does not exist")
}

/// 406 for a parameter, policy or limit that is invalid, in RabbitMQ's form.
pub(super) fn validation_failed(line: &str) -> Refusal {
    Refusal::precondition(format!("Validation failed\n\n{line}\n"))
}
