//! Bounds the incoming connections that have not sent their proof yet.
//!
//! A new connection is never refused: it displaces the oldest one of its pool. A stalled handshake
//! therefore keeps nobody out. Each address of a member has a pool of its own, so not even a flood
//! of new connections from other addresses displaces a member.

use std::collections::VecDeque;
use std::net::IpAddr;

use tokio::sync::oneshot;

/// Maximum handshakes of one address. Beyond it, the address displaces only its own.
const PER_ADDRESS_MAX: usize = 64;
/// Maximum handshakes of all addresses that belong to no member.
const OF_STRANGERS_MAX: usize = 128;

struct Handshake {
    from: IpAddr,
    is_of_member: bool,
    /// Dropping it ends the handshake.
    displace: oneshot::Sender<()>,
}

/// The handshakes in progress, oldest first.
#[derive(Default)]
pub(super) struct Handshakes(VecDeque<Handshake>);

impl Handshakes {
    /// Adds a handshake, which counts until the result is dropped. The result completes when the
    /// handshake is displaced.
    pub(super) fn add(&mut self, from: IpAddr, is_of_member: bool) -> oneshot::Receiver<()> {
        self.0.retain(|other| !other.displace.is_closed());
        self.make_room(PER_ADDRESS_MAX, |other| other.from == from);
        if !is_of_member {
            self.make_room(OF_STRANGERS_MAX, |other| !other.is_of_member);
        }
        let (displace, displaced) = oneshot::channel();
        self.0.push_back(Handshake {
            from,
            is_of_member,
            displace,
        });
        displaced
    }

    fn make_room(&mut self, limit: usize, is_in_pool: impl Fn(&Handshake) -> bool) {
        if self.0.iter().filter(|other| is_in_pool(other)).count() >= limit
            && let Some(oldest) = self.0.iter().position(is_in_pool)
        {
            self.0.remove(oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    fn address(number: u32) -> IpAddr {
        Ipv4Addr::from_bits(number).into()
    }

    fn is_running(handshake: &mut oneshot::Receiver<()>) -> bool {
        handshake.try_recv() == Err(TryRecvError::Empty)
    }

    #[test]
    fn flood_from_many_addresses_is_bounded_and_displaces_no_member() {
        let mut handshakes = Handshakes::default();
        let mut member = handshakes.add(address(0), true);
        let mut flood = Vec::from_iter((1..1000).map(|from| handshakes.add(address(from), false)));
        assert!(is_running(&mut member));
        let oldest = flood.iter_mut().position(is_running);
        assert_eq!(oldest, Some(flood.len() - OF_STRANGERS_MAX));
    }

    #[test]
    fn flood_from_one_address_displaces_no_other_address() {
        for is_of_member in [false, true] {
            let mut handshakes = Handshakes::default();
            let mut joiner = handshakes.add(address(0), false);
            let flood = (0..1000).map(|_| handshakes.add(address(1), is_of_member));
            let mut flood = Vec::from_iter(flood);
            assert!(is_running(&mut joiner));
            let oldest = flood.iter_mut().position(is_running);
            assert_eq!(oldest, Some(flood.len() - PER_ADDRESS_MAX));
        }
    }
}
