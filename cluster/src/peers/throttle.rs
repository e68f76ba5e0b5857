//! Limits how fast one source can try cookies.
//!
//! This is a leaky bucket for each source. A proof waits for its turn before it is checked, because
//! a guesser would not wait for a late refusal. A right proof gives its turn back.

use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use litemap::LiteMap;
use tokio::time::Instant;

/// The time between two guesses of one source.
const INTERVAL: Duration = Duration::from_millis(100);
/// A source may be this far ahead of its rate without waiting, as during a rotation of the cookie.
const BURST: Duration = Duration::from_secs(2);
/// A proof that would wait longer is refused. This is below the handshake timeout.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// Further sources share one bucket. This also bounds the sockets that wait.
const SOURCES_MAX: usize = 32;
/// The bits of an IPv6 address that one host cannot choose.
const NETWORK_MASK: u128 = u128::MAX << 64;

/// The sender of a proof.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Source {
    /// `None` in the shared bucket.
    address: Option<IpAddr>,
    /// The hello has the random ids of a member, so a stranger at its address does not delay it.
    is_member: bool,
}

impl Source {
    pub(super) fn new(address: IpAddr, is_member: bool) -> Source {
        let address = Some(match address.to_canonical() {
            IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & NETWORK_MASK).into(),
            ip => ip,
        });
        Source { address, is_member }
    }
}

/// The permission to have one proof checked.
pub(super) struct Turn {
    source: Source,
    pub(super) wait: Duration,
}

/// When the bucket of each source is empty again.
#[derive(Default)]
pub(super) struct Throttle(LiteMap<Source, Instant>);

impl Throttle {
    /// Counts a guess. Returns `None` if too many of this source are waiting.
    pub(super) fn take_turn(&mut self, mut source: Source, now: Instant) -> Option<Turn> {
        self.0.retain(|_, empty_at| *empty_at > now);
        if self.0.len() >= SOURCES_MAX && !self.0.contains_key(&source) {
            source.address = None;
        }
        let empty_at = self.0.get(&source).copied().unwrap_or(now);
        let wait = (empty_at - now).saturating_sub(BURST);
        if wait > WAIT_MAX {
            return None;
        }
        self.0.insert(source, empty_at + INTERVAL);
        Some(Turn { source, wait })
    }

    /// Takes back the guess of a proof that was right.
    pub(super) fn give_back(&mut self, turn: &Turn) {
        if let Some(empty_at) = self.0.get_mut(&turn.source) {
            *empty_at = empty_at.checked_sub(INTERVAL).unwrap_or(*empty_at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stranger(address: &str) -> Source {
        Source::new(address.parse().expect("an address"), false)
    }

    /// The waits of guesses that all arrive at `now`, up to the first refusal.
    fn flood(throttle: &mut Throttle, source: Source, now: Instant) -> Vec<Duration> {
        let turns = (0..1000).map_while(|_| throttle.take_turn(source, now));
        turns.map(|turn| turn.wait).collect()
    }

    #[test]
    fn guesser_gets_a_burst_and_then_ten_turns_a_second() {
        let (mut throttle, now) = (Throttle::default(), Instant::now());
        let waits = flood(&mut throttle, stranger("10.0.0.1"), now);
        assert_eq!(waits[..21], [Duration::ZERO; 21]);
        assert_eq!(waits[21..], Vec::from_iter((1..=20).map(|n| INTERVAL * n)));
        let later = now + Duration::from_secs(1);
        let waits = flood(&mut throttle, stranger("::ffff:10.0.0.1"), later);
        assert_eq!(waits.len(), 10);
    }

    #[test]
    fn guesser_delays_neither_members_nor_other_addresses() {
        let (mut throttle, now) = (Throttle::default(), Instant::now());
        flood(&mut throttle, stranger("fd00::1"), now);
        assert!(throttle.take_turn(stranger("fd00::2"), now).is_none());
        let member = Source::new("fd00::1".parse().expect("an address"), true);
        for source in [member, stranger("fd00:1::1")].repeat(100) {
            let turn = throttle.take_turn(source, now).expect("a turn");
            assert_eq!(turn.wait, Duration::ZERO);
            throttle.give_back(&turn);
        }
    }

    #[test]
    fn many_addresses_share_one_bucket_that_members_do_not() {
        let (mut throttle, now) = (Throttle::default(), Instant::now());
        let sources = (0..=255).map(|last| stranger(&format!("10.0.0.{last}")));
        let turns = sources.map(|source| flood(&mut throttle, source, now).len());
        assert_eq!(turns.sum::<usize>(), 41 * (SOURCES_MAX + 1));
        let member = Source::new([10, 0, 1, 1].into(), true);
        let turn = throttle.take_turn(member, now).expect("a turn");
        assert_eq!(turn.wait, Duration::ZERO);
    }
}
