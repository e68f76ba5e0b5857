//! Checks the parameters that define outbound links, with RabbitMQ's error texts. The node checks
//! imported definitions with this module, and the shovels and federation run the links.

pub mod federation;
pub mod shovel;
pub mod webhook;

use leveret_amqp_codec::ReplyCode;
use leveret_topology::{Command, Refusal};

/// Checks a command that sets a shovel or federation parameter; every other command passes.
/// `may_enter` says whether the caller may use a virtual host that the parameter names.
///
/// # Errors
/// The parameter is invalid; the text is RabbitMQ's.
pub fn check(
    command: &Command,
    may_enter: &dyn Fn(&str) -> Result<(), String>,
) -> Result<(), Refusal> {
    let Command::SetParameter(set) = command else {
        return Ok(());
    };
    let errors = match set.component.as_str() {
        shovel::COMPONENT => shovel::validate(&set.name, &set.value, may_enter),
        federation::UPSTREAM => {
            let mut errors = federation::validate(&set.component, &set.name, &set.value);
            if errors.is_empty() {
                errors.extend(federation::check_addresses(&set.value));
            }
            errors.extend(federation::check_access(&set.vhost, &set.value, may_enter));
            errors
        }
        other => federation::validate(other, &set.name, &set.value),
    };
    if errors.is_empty() {
        Ok(())
    } else {
        Err(Refusal::new(
            ReplyCode::PreconditionFailed,
            format!("Validation failed\n\n{}\n", errors.join("\n")),
        ))
    }
}

/// [`check`] for a definitions import, which may use every virtual host.
///
/// # Errors
/// As [`check`].
pub fn check_import(command: &Command) -> Result<(), Refusal> {
    check(command, &|_| Ok(()))
}
