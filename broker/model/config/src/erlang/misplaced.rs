//! Recognises an application's section that a misplaced bracket has put inside another section.
//!
//! RabbitMQ never reads such a section. Refusing it would stop a node that RabbitMQ starts, and
//! following it could admit clients that RabbitMQ refuses.

use super::APPLICATIONS;
use crate::keys::find;
use crate::reader::Key;

/// The applications without a row in [`APPLICATIONS`] that RabbitMQ's files commonly configure.
const OTHER_APPLICATIONS: &str = "aten kernel lager mnesia osiris ra \
    rabbitmq_federation rabbitmq_management_agent rabbitmq_shovel sasl sysmon_handler";

/// The names of lists that hold only fixed options, and no name of the operator's choice.
const OPTION_LISTS: [&str; 5] = [
    "listener",
    "ssl",
    "ssl_options",
    "tcp",
    "tcp_listen_options",
];

fn is_application(name: &str) -> bool {
    let translated = APPLICATIONS.iter().map(|(application, _)| *application);
    translated
        .chain(OTHER_APPLICATIONS.split(' '))
        .any(|application| application == name)
}

/// The application whose keys start with `name`, such as `rabbitmq_mqtt` for `mqtt`; otherwise `name`.
pub(super) fn application_meant(name: &str) -> &str {
    let row = APPLICATIONS
        .iter()
        .find(|(_, prefix)| *prefix == Some(name));
    row.map_or(name, |(application, _)| application)
}

/// Whether the parameter `name` of `application` is really a section.
pub(super) fn is_section(application: &str, name: &str) -> bool {
    // The keys of `rabbit` have no prefix, so its parameter `mqtt` would set those of the plugin.
    is_application(name) || application == "rabbit" && application_meant(name) != name
}

/// The application whose section has led to `key` from inside the options of a listener or of TLS.
pub(super) fn section_among_options(key: &Key) -> Option<&str> {
    let mut pairs = key.words().array_windows().take(2);
    let [_, section] =
        pairs.find(|[list, name]| OPTION_LISTS.contains(&list.as_str()) && is_application(name))?;
    find(key).is_none().then_some(section)
}
