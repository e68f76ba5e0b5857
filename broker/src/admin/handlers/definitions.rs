//! `export_definitions` and `import_definitions`.

use leveret_ctl::long_output::write_json_report;
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::{ImportError, Node};
use leveret_stats::plan::Level;

use super::operations::CliBackend;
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
pub fn import(backend: CliBackend<'_>, request: &Request) -> Result {
    let node = backend.node;
    let file = request.option("definitions").unwrap_or_default().as_bytes();
    let invalid = |why: ImportError| Failure::new(exit::DATA_ERROR, why.to_string());
    let definitions = node.definitions();
    let skips_unchanged = request.flag("skip-if-unchanged");
    let result = if skips_unchanged && definitions.is_unchanged(file) {
        None
    } else {
        let plan = definitions.plan(file, None, None).map_err(invalid)?;
        backend.note_dropped(|| {
            node.admin()
                .drops_of(plan.steps.iter().map(|step| &step.command))
        });
        let result = if skips_unchanged && backend.rehearsal.is_none() {
            definitions.run_and_remember(plan, file)
        } else {
            definitions.run(plan, backend.rehearsal)
        };
        Some(result.map_err(invalid)?)
    };
    let Some((imported, warnings)) = result else {
        return Ok(Output::Message(
            "Skipped the import: the definitions are unchanged.".to_owned(),
        )
        .into());
    };
    if let Some(rehearsal) = backend.rehearsal {
        rehearsal.note(&mut |plan| {
            for warning in &warnings {
                plan.say(Level::Info, format!("Warning: {warning}"));
            }
        });
    }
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
