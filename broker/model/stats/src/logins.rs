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
    /// Attempts over AMQP.
    pub amqp: Attempts,
    /// Attempts over HTTP.
    pub http: Attempts,
    /// The throttle, shared by both protocols.
    pub guesses: Guesses,
}

impl Logins {
    fn both(&self) -> [(&'static str, &Attempts); 2] {
        [("amqp091", &self.amqp), ("http", &self.http)]
    }

    /// Reports the counts per protocol: as totals, or by address and user.
    pub fn report(&self, by_source: bool) -> Vec<LoginReport> {
        let mut all = Vec::new();
        let others = self.amqp.others.lock();
        let others = others.iter().map(|(protocol, counts)| (*protocol, counts));
        for (protocol, attempts) in self.both().into_iter().chain(others) {
            match by_source {
                true => attempts.add_sources(protocol, &mut all),
                false => all.push(attempts.all.lock().report(protocol, None)),
            }
        }
        all
    }

    /// Counts the login attempt of a messaging client.
    pub fn tried(&self, protocol: crate::ProtocolName, from: IpAddr, user: &str, ok: bool) {
        match protocol.family() {
            "amqp091" => self.amqp.tried(from, user, ok),
            other => {
                let mut others = self.amqp.others.lock();
                others.entry(other).or_default().tried(from, user, ok);
            }
        }
    }

    /// Resets all counts. The throttle is not reset.
    pub fn reset(&self) {
        for (_, attempts) in self.both() {
            attempts.reset();
        }
    }
}

/// The login counters of one protocol.
#[derive(Debug, Default)]
pub struct Attempts {
    sources: Mutex<FxHashMap<(IpAddr, String), Counts>>,
    all: Mutex<Counts>,
    /// The counters of further protocols, for which [`Logins`] cannot gain a field.
    others: Mutex<BTreeMap<&'static str, Attempts>>,
}

impl Attempts {
    /// Counts a login attempt.
    pub fn tried(&self, from: IpAddr, user: &str, ok: bool) {
        let count = |counts: &mut Counts| {
            counts.succeeded += u64::from(ok);
            counts.failed += u64::from(!ok);
        };
        count(&mut self.all.lock());
        let mut sources = self.sources.lock();
        let key = (from, crate::login_throttle::truncate_user(user).to_owned());
        if sources.len() >= SOURCES_MAX && !sources.contains_key(&key) {
            sources.clear();
        }
        count(sources.entry(key).or_default());
    }

    fn add_sources(&self, protocol: &str, to: &mut Vec<LoginReport>) {
        let sources = self.sources.lock();
        let one = |(from, counts): (&(IpAddr, String), &Counts)| {
            counts.report(protocol, Some(from.clone()))
        };
        to.extend(sources.iter().map(one));
    }

    fn reset(&self) {
        *self.all.lock() = Counts::default();
        self.sources.lock().clear();
        self.others.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logins_are_counted_by_protocol_and_source_until_reset() {
        let logins = Logins::default();
        let here = IpAddr::from([127, 0, 0, 1]);
        logins.amqp.tried(here, "a", true);
        logins.http.tried(here, "a", false);
        logins.http.tried(here, "b", false);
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
        let attempts = Attempts::default();
        let here = IpAddr::from([127, 0, 0, 1]);
        for n in 0..SOURCES_MAX + 10 {
            attempts.tried(here, &n.to_string(), false);
        }
        assert!(attempts.sources.lock().len() <= SOURCES_MAX);
    }
}
