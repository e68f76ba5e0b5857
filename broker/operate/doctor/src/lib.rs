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
mod later;
#[cfg(test)]
mod outages;
mod rank;
pub mod service;
mod shell;
#[cfg(test)]
mod tests;
mod text;
mod tls;

pub use deployment::{Deployment, Launcher};
pub use diagnosis::{Diagnosis, Finding, Kind, LastResort, Severity};
pub use facts::{Facts, Scope};
pub use later::{Discards, LaterFacts, StartObstacle, Symptoms, TopPublisher, UnknownArgument};
pub use tls::TlsFacts;

/// Lists what is wrong, worst first, with each effect under its cause. The result reveals nothing outside `scope`.
pub fn diagnose(facts: Facts, scope: &Scope) -> Diagnosis {
    diagnose_with(facts, &facts::MoreFacts::default(), scope)
}

/// Like [`diagnose`], with further facts.
pub fn diagnose_with(mut facts: Facts, more: &facts::MoreFacts, scope: &Scope) -> Diagnosis {
    facts.restrict(scope);
    let mut findings = checks::run(&facts, more, scope);
    tls::check(&more.tls, scope, &mut findings);
    let notes = checks::notes(&facts, more, scope);
    let findings = rank::arrange(causes::nest(findings, &facts, more));
    let mut diagnosis = Diagnosis::new(findings, facts.window_s, notes);
    // Paths are facts about a node.
    let unknown = Deployment::default();
    for finding in &mut diagnosis.findings {
        finding.locate(if scope.nodes {
            &more.deployment
        } else {
            &unknown
        });
    }
    diagnosis
}
