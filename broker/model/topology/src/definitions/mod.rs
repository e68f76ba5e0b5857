//! Import and export in the `definitions.json` format of RabbitMQ 3.x and 4.x, for the whole broker
//! or for one vhost.

mod existing;
mod export;
mod file;
mod import;
mod item;
mod json;
mod order;
mod secrets;

pub use export::{Exported, RABBITMQ_4_VERSION, RABBITMQ_VERSION};
pub use file::Sections;
pub use import::{DefinitionsError, ImportOptions, ImportPlan, ImportStep};
pub use json::{
    arguments as arguments_from_json, exported as table_from_json, object as arguments_to_json,
};
pub(crate) use secrets::hide_exported;
pub use secrets::{OMITTED_FIELD, hide_passwords, keep_passwords, loses_password, needs_password};

/// The field by which the export of one virtual host names it. RabbitMQ 4 has it too.
const ORIGINAL_VHOST_FIELD: &str = "original_vhost_name";

/// The field of an exported policy that has its [`crate::Policy::kept_for`].
const KEPT_FOR_FIELD: &str = "kept_for";

#[cfg(test)]
mod tests;
#[cfg(test)]
mod variant_tests;
