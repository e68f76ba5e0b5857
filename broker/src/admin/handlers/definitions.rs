//! `export_definitions` and `import_definitions`.

use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::Node;
use leveret_topology::hide_exported;

use super::{Handled, Result};

/// Exports the definitions. Passwords in parameter URIs are included only with `--secrets`.
pub fn export(node: &Node, request: &Request) -> Result {
    let exported = node
        .topology()
        .export_definitions(env!("CARGO_PKG_VERSION"));
    let mut value = exported.into_json();
    if !request.flag("secrets") {
        hide_exported(&mut value);
    }
    let text = format!("{value}\n");
    Ok(Output::Report { text, value }.into())
}

/// Imports definitions. The import is not atomic: items before a rejected one stay.
pub fn import(node: &Node, request: &Request) -> Result {
    let definitions = request.option("definitions").unwrap_or_default();
    let imported = node
        .import(definitions.as_bytes(), None, None)
        .map_err(|why| Failure::new(exit::DATA_ERROR, why))?;
    Ok(Handled {
        durable: imported.durable,
        ..Output::Message("Successfully imported definitions.".to_owned()).into()
    })
}
