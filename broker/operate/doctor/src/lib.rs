//! Answers "what is wrong right now?": [`diagnose`] turns [`Facts`] into a [`Diagnosis`].
//!
//! The crate is pure. The binary gathers the facts, and the CLI, the HTTP API and the web page show
//! the result. A condition that needs time to be a problem, such as growth, is judged over a
//! *window* that ends now.

#![forbid(unsafe_code)]
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod causes;
mod checks;
mod deployment;
mod diagnosis;
pub mod facts;
#[cfg(test)]
mod outages;
pub mod production;
mod rank;
pub mod service;
mod shell;
#[cfg(test)]
mod tests;
mod text;

pub use deployment::{Deployment, Launcher};
pub use diagnosis::{Diagnosis, Finding, Kind, LastResort, Severity};
pub use facts::{Facts, Scope};

/// Lists what is wrong, worst first, with each effect under its cause. The result reveals nothing outside `scope`.
pub fn diagnose(mut facts: Facts, scope: &Scope) -> Diagnosis {
    facts.restrict(scope);
    let findings = checks::run(&facts, scope);
    let notes = checks::notes(&facts, scope);
    let findings = rank::arrange(causes::nest(findings, &facts));
    let mut diagnosis = Diagnosis::new(findings, facts.window_s, notes);
    // Paths are facts about a node.
    let unknown = Deployment::default();
    for finding in &mut diagnosis.findings {
        finding.locate(if scope.nodes {
            &facts.deployment
        } else {
            &unknown
        });
    }
    diagnosis
}
