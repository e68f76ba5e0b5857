//! Counts a node's login attempts by protocol and source, as RabbitMQ reports them.
//!
//! In-process connections (those of the HTTP API and of shovels) are not counted. Throttling is
//! done by [`Guesses`].

use std::collections::BTreeMap;
use std::net::IpAddr;

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};

use crate::login_throttle::Guesses;

/// Limit on the tracked pairs of address and user. A full table is cleared.
const SOURCES_MAX: usize = 10_000;
/// The protocols that a report lists first, even without an attempt.
const ALWAYS_LISTED: [&str; 2] = ["amqp091", "http"];

#[derive(Debug, Default, Clone, Copy)]
struct Counts {
    succeeded: u64,
    failed: u64,
}

impl Counts {
    fn report(&self, protocol: &str, from: Option<(IpAddr, String)>) -> LoginReport {
        LoginReport {
            protocol: protocol.to_owned(),
            from,
            succeeded: self.succeeded,
            failed: self.failed,
        }
    }
}

/// Login counts of one protocol on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoginReport {
    /// RabbitMQ's name for the protocol: `amqp091`, `amqp10`, `mqtt`, `stomp`, `stream` or `http`.
    pub protocol: String,
    /// The address and the user, in a report by source.
    pub from: Option<(IpAddr, String)>,
    /// Successful logins.
    pub succeeded: u64,
    /// Failed logins.
    pub failed: u64,
}

/// A node's login counters and its login throttle.
#[derive(Debug, Default)]
pub struct Logins {
    by_protocol: Mutex<BTreeMap<&'static str, Attempts>>,
    /// The throttle, shared by all protocols.
    pub guesses: Guesses,
    /// The latest logins with an old password.
    pub with_old_password: crate::OldLogins,
}

impl Logins {
    /// Reports the counts per protocol: as totals, or by address and user.
    pub fn report(&self, by_source: bool) -> Vec<LoginReport> {
        let by_protocol = self.by_protocol.lock();
        let others = by_protocol.keys().copied();
        let others = others.filter(|protocol| !ALWAYS_LISTED.contains(protocol));
        let none = Attempts::default();
        let mut all = Vec::new();
        for protocol in ALWAYS_LISTED.into_iter().chain(others) {
            let attempts = by_protocol.get(protocol).unwrap_or(&none);
            if by_source {
                for (from, counts) in &attempts.sources {
                    all.push(counts.report(protocol, Some(from.clone())));
                }
            } else {
                all.push(attempts.all.report(protocol, None));
            }
        }
        all
    }

    /// Counts a login attempt. `protocol` is a name of [`LoginReport::protocol`].
    pub fn tried(&self, protocol: &'static str, from: IpAddr, user: &str, ok: bool) {
        let key = (from, crate::login_throttle::truncate_user(user).to_owned());
        let mut by_protocol = self.by_protocol.lock();
        let Attempts { sources, all } = by_protocol.entry(protocol).or_default();
        if sources.len() >= SOURCES_MAX && !sources.contains_key(&key) {
            sources.clear();
        }
        for counts in [all, sources.entry(key).or_default()] {
            counts.succeeded += u64::from(ok);
            counts.failed += u64::from(!ok);
        }
    }

    /// Resets all counts. The throttle is not reset.
    pub fn reset(&self) {
        self.by_protocol.lock().clear();
    }
}

/// The login counters of one protocol.
#[derive(Debug, Default)]
struct Attempts {
    sources: FxHashMap<(IpAddr, String), Counts>,
    all: Counts,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logins_are_counted_by_protocol_and_source_until_reset() {
        let logins = Logins::default();
        let here = IpAddr::from([127, 0, 0, 1]);
        logins.tried("amqp091", here, "a", true);
        logins.tried("http", here, "a", false);
        logins.tried("http", here, "b", false);
        let all = logins.report(false);
        let numbers = all.iter().map(|l| (&*l.protocol, l.succeeded, l.failed));
        assert!(numbers.eq([("amqp091", 1, 0), ("http", 0, 2)]));
        assert_eq!(logins.report(true).len(), 3);
        logins.reset();
        assert!(logins.report(true).is_empty());
        assert_eq!(logins.report(false)[1].failed, 0);
    }

    #[test]
    fn table_of_sources_is_bounded() {
        let logins = Logins::default();
        let here = IpAddr::from([127, 0, 0, 1]);
        for n in 0..SOURCES_MAX + 10 {
            logins.tried("http", here, &n.to_string(), false);
        }
        assert!(logins.report(true).len() <= SOURCES_MAX);
    }
}
