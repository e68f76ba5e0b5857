//! Logins that were tried on a node, counted by protocol and source as RabbitMQ shows them. Who has to wait is said by [`Guesses`].
//!
//! The node has them, as AMQP's connections count theirs too. What goes on within the process (the API's own connections, shovels) is not counted.

use std::net::IpAddr;

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};

use crate::login_throttle::Guesses;

/// Pairs of address and user that are remembered at a time.
const KNOWN_MAX: usize = 10_000;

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

/// Logins of one kind, to a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoginReport {
    /// RabbitMQ's word for what was spoken: `amqp091` or `http`.
    pub protocol: String,
    /// Address and user, where they are told apart.
    pub from: Option<(IpAddr, String)>,
    /// Those that succeeded.
    pub succeeded: u64,
    /// Those that failed.
    pub failed: u64,
}

/// The logins to a node.
#[derive(Debug, Default)]
pub struct Logins {
    /// Over AMQP.
    pub amqp: Attempts,
    /// Over HTTP.
    pub http: Attempts,
    /// Passwords that were guessed, over either.
    pub guesses: Guesses,
}

impl Logins {
    fn both(&self) -> [(&'static str, &Attempts); 2] {
        [("amqp091", &self.amqp), ("http", &self.http)]
    }

    /// All of them, together or by address and user.
    pub fn report(&self, by_source: bool) -> Vec<LoginReport> {
        let mut all = Vec::new();
        for (protocol, attempts) in self.both() {
            match by_source {
                true => attempts.add_sources(protocol, &mut all),
                false => all.push(attempts.all.lock().report(protocol, None)),
            }
        }
        all
    }

    /// Forgets all counts; who guessed too many passwords still has to wait.
    pub fn reset(&self) {
        for (_, attempts) in self.both() {
            attempts.reset();
        }
    }
}

/// Those over one protocol.
#[derive(Debug, Default)]
pub struct Attempts {
    known: Mutex<FxHashMap<(IpAddr, String), Counts>>,
    all: Mutex<Counts>,
}

impl Attempts {
    /// A login was tried.
    pub fn tried(&self, from: IpAddr, user: &str, ok: bool) {
        let count = |counts: &mut Counts| {
            counts.succeeded += u64::from(ok);
            counts.failed += u64::from(!ok);
        };
        count(&mut self.all.lock());
        let mut known = self.known.lock();
        let key = (from, crate::login_throttle::short(user).to_owned());
        if known.len() >= KNOWN_MAX && !known.contains_key(&key) {
            known.clear();
        }
        count(known.entry(key).or_default());
    }

    fn add_sources(&self, protocol: &str, to: &mut Vec<LoginReport>) {
        let known = self.known.lock();
        let one = |(from, counts): (&(IpAddr, String), &Counts)| {
            counts.report(protocol, Some(from.clone()))
        };
        to.extend(known.iter().map(one));
    }

    fn reset(&self) {
        *self.all.lock() = Counts::default();
        self.known.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logins_are_told_by_protocol_and_source_until_they_are_forgotten() {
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
    fn what_is_remembered_is_bounded() {
        let attempts = Attempts::default();
        let here = IpAddr::from([127, 0, 0, 1]);
        for n in 0..KNOWN_MAX + 10 {
            attempts.tried(here, &n.to_string(), false);
        }
        assert!(attempts.known.lock().len() <= KNOWN_MAX);
    }
}
