//! `export_definitions` and `import_definitions`.

use leveret_ctl::long_output::write_json_report;
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::Node;

use super::{Handled, Result};

/// Exports the definitions. Passwords in parameter URIs are included only with `--secrets`.
pub fn export(node: &Node, request: &Request) -> Result {
    let exported = node
        .topology()
        .export_definitions(env!("CARGO_PKG_VERSION"))
        .with_rabbitmq_version(node.base().rabbitmq_version());
    let with_secrets = request.flag("secrets");
    Ok(Handled::streamed(move |_, out| {
        write_json_report(out, || exported.clone().into_pieces(with_secrets))
    }))
}

/// Imports definitions. The import is not atomic: items before a rejected one stay.
pub fn import(node: &Node, request: &Request) -> Result {
    let file = request.option("definitions").unwrap_or_default().as_bytes();
    let result = if request.flag("skip-if-unchanged") {
        node.definitions().import_if_changed(file)
    } else {
        node.definitions()
            .import_with_warnings(file, None, None)
            .map(Some)
    };
    let result = result.map_err(|why| Failure::new(exit::DATA_ERROR, why.to_string()))?;
    let Some((imported, warnings)) = result else {
        return Ok(Output::Message(
            "Skipped the import: the definitions are unchanged.".to_owned(),
        )
        .into());
    };
    let mut text = "Successfully imported definitions.".to_owned();
    for warning in imported.default_passwords.iter().chain(&warnings) {
        text.push_str("\nWarning: ");
        text.push_str(&leveret_ctl::format::escaped(warning));
    }
    Ok(Handled {
        durable: imported.durable,
        ..Output::Message(text).into()
    })
}
