//! A per-connection cache of routing results, which follows the changes of the topology.

use std::sync::Arc;

use rustc_hash::{FxHashMap, FxHashSet};

use crate::base::topology::SharedTopology;
use crate::base::topology::changes::Changed;
use crate::{DuplicateChecks, Route};

/// Maximum number of cached routes. A full cache evicts nothing, so a connection that cycles
/// through more routes still gets some hits.
const ROUTES_MAX: usize = 16 * 1024;
/// Maximum number of queues in a cached route.
const QUEUES_MAX: usize = 1024;
/// Maximum number of queues in all cached routes together: about 3 MiB with their keys.
const TOTAL_QUEUES_MAX: usize = 64 * 1024;

/// A route and its checks for duplicates.
type Checked = (Route, Arc<DuplicateChecks>);

/// Maps an exchange and a routing key to a route. A key is the length of the exchange name, the
/// name, and the routing key.
#[derive(Debug, Default)]
pub(crate) struct RouteCache {
    version: u64,
    last_key: Vec<u8>,
    last: Option<Route>,
    routes: FxHashMap<Box<[u8]>, Route>,
    /// The exchanges of `routes`.
    exchanges: FxHashSet<Box<[u8]>>,
    /// The routes that deduplicate. They are searched after the others, which so pay nothing.
    checked: FxHashMap<Box<[u8]>, Checked>,
    /// The number of queues in all cached routes.
    total_queues: usize,
    /// Any change of the topology empties the cache.
    pub follows_any_change: bool,
}

impl RouteCache {
    #[inline]
    fn put_key(key: &mut Vec<u8>, exchange: &[u8], routing_key: &[u8]) {
        key.clear();
        key.push(exchange.len() as u8);
        key.extend_from_slice(exchange);
        key.extend_from_slice(routing_key);
    }

    #[inline]
    fn is_last(&self, exchange: &[u8], routing_key: &[u8]) -> bool {
        let Some((&len, rest)) = self.last_key.split_first() else {
            return false;
        };
        rest.len() == exchange.len() + routing_key.len()
            && usize::from(len) == exchange.len()
            && (exchange.is_empty() || rest.starts_with(exchange))
            && rest.ends_with(routing_key)
    }

    /// The topology version under which the latest route was checked.
    #[inline]
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// The queues of all cached routes, with repetitions.
    pub(in crate::session) fn queues(
        &self,
    ) -> impl Iterator<Item = &Arc<leveret_topology::QueueInfo>> {
        let checked = self.checked.values().map(|(route, _)| route);
        self.routes
            .values()
            .chain(checked)
            .flat_map(|route| route.iter())
    }

    /// Drops the routes that have changed, and returns the topology's version.
    #[inline]
    pub(crate) fn follow(&mut self, topology: &SharedTopology) -> u64 {
        let version = topology.version();
        if version != self.version {
            self.drop_changed(topology.route_changes().between(self.version, version));
            self.version = version;
        }
        version
    }

    #[cold]
    fn drop_changed<'a>(&mut self, changes: Option<impl Iterator<Item = &'a Changed>>) {
        let Some(changes) = changes.filter(|_| !self.routes.is_empty() && !self.follows_any_change)
        else {
            return self.clear();
        };
        // Checks for duplicates may depend on objects outside their route.
        let mut dropped: usize = self.checked.drain().map(|(_, it)| it.0.len()).sum();
        let mut has_lost_exchange = false;
        for change in changes {
            match change {
                Changed::Queue(name) => {
                    Self::put_key(&mut self.last_key, b"", name.as_bytes());
                    let route = self.routes.remove(self.last_key.as_slice());
                    dropped += route.map_or(0, |route| route.len());
                }
                Changed::Exchange(name) => {
                    has_lost_exchange |= self.exchanges.remove(name.as_bytes())
                }
            }
        }
        if has_lost_exchange {
            let stale = self
                .routes
                .extract_if(|key, _| !self.exchanges.contains(&key[1..=usize::from(key[0])]));
            dropped += stale.map(|(_, route)| route.len()).sum::<usize>();
        }
        self.total_queues -= dropped;
        self.last_key.clear();
        self.last = None;
        // A full cache evicts nothing, so this is its chance to get the routes that are in use.
        if self.routes.len() >= ROUTES_MAX || self.total_queues + QUEUES_MAX > TOTAL_QUEUES_MAX {
            self.clear();
        }
    }

    /// Returns the cached route, unless the topology version has changed.
    #[inline]
    pub fn get(&mut self, version: u64, exchange: &[u8], routing_key: &[u8]) -> Option<Route> {
        if version != self.version {
            self.clear();
            self.version = version;
            return None;
        }
        if self.is_last(exchange, routing_key)
            && let Some(last) = self.last.take()
        {
            return Some(last);
        }
        self.last = None;
        Self::put_key(&mut self.last_key, exchange, routing_key);
        let route = self.routes.get(self.last_key.as_slice()).cloned();
        if route.is_none() {
            self.last_key.clear();
        }
        route
    }

    /// Takes back the route of the last `get` or `put`, so that consecutive messages with the same
    /// key do not touch its reference count.
    #[inline]
    pub fn give_back(&mut self, route: Route) {
        if !self.last_key.is_empty() {
            self.last = Some(route);
        }
    }

    /// Caches a route that was computed under topology version `version`.
    pub fn put(&mut self, version: u64, exchange: &[u8], routing_key: &[u8], route: Route) {
        if route.len() > QUEUES_MAX {
            return;
        }
        if version != self.version {
            self.clear();
            self.version = version;
        }
        Self::put_key(&mut self.last_key, exchange, routing_key);
        if self.routes.len() < ROUTES_MAX && self.total_queues + route.len() <= TOTAL_QUEUES_MAX {
            self.total_queues += route.len();
            if !self.exchanges.contains(exchange) {
                self.exchanges.insert(exchange.into());
            }
            self.routes.insert(self.last_key.as_slice().into(), route);
        }
        self.last = None;
    }

    /// Returns a cached route that deduplicates. Call it after a [`RouteCache::get`] that missed.
    pub(crate) fn get_checked(&mut self, exchange: &[u8], routing_key: &[u8]) -> Option<Checked> {
        if self.checked.is_empty() {
            return None;
        }
        Self::put_key(&mut self.last_key, exchange, routing_key);
        let found = self.checked.get(self.last_key.as_slice()).cloned();
        // `give_back` must not offer the route without its checks.
        self.last_key.clear();
        found
    }

    /// Caches a route that deduplicates, after a [`RouteCache::get`] with the topology version under
    /// which it was computed.
    pub(crate) fn put_checked(&mut self, exchange: &[u8], routing_key: &[u8], checked: Checked) {
        let queues = checked.0.len();
        if self.checked.len() < ROUTES_MAX && self.total_queues + queues <= TOTAL_QUEUES_MAX {
            let mut key = Vec::new();
            Self::put_key(&mut key, exchange, routing_key);
            self.total_queues += queues;
            self.checked.insert(key.into(), checked);
        }
    }

    /// Empties the cache.
    pub fn clear(&mut self) {
        self.last_key.clear();
        self.last = None;
        self.total_queues = 0;
        self.follows_any_change = false;
        self.checked = FxHashMap::default();
        self.exchanges = FxHashSet::default();
        if self.routes.capacity() > 64 {
            self.routes = FxHashMap::default();
        } else {
            self.routes.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route() -> Route {
        Arc::from(Vec::new())
    }

    fn is(found: Option<Route>, route: &Route) -> bool {
        found.is_some_and(|found| Arc::ptr_eq(&found, route))
    }

    #[test]
    fn exchange_name_and_routing_key_do_not_collide() {
        let mut cache = RouteCache::default();
        let (one, other, third) = (route(), route(), route());
        cache.put(1, b"ab", b"c", one.clone());
        cache.put(1, b"a", b"bc", other.clone());
        cache.put(1, b"", b"abc", third.clone());
        let mut before = None;
        for _ in 0..2 {
            assert!(is(cache.get(1, b"ab", b"c"), &one));
            // The route stays cached even if the caller does not give it back.
            before = before.or_else(|| cache.get(1, b"ab", b"c"));
            cache.give_back(before.clone().expect("a route"));
            assert!(is(cache.get(1, b"ab", b"c"), &one));
            cache.give_back(one.clone());
            assert!(is(cache.get(1, b"a", b"bc"), &other));
            assert!(is(cache.get(1, b"", b"abc"), &third));
            assert!(cache.get(1, b"abc", b"").is_none());
            assert!(cache.get(1, b"", b"").is_none());
        }
    }

    #[test]
    fn new_topology_version_empties_the_cache() {
        let mut cache = RouteCache::default();
        cache.put(1, b"x", b"k", route());
        assert!(cache.get(2, b"x", b"k").is_none());
        assert!(cache.get(2, b"x", b"k").is_none());
        let now = route();
        cache.put(2, b"x", b"k", now.clone());
        assert!(is(cache.get(2, b"x", b"k"), &now));
        // A route computed before the change but stored after it is not served either.
        cache.put(1, b"x", b"k", route());
        assert!(cache.get(2, b"x", b"k").is_none());
    }

    #[test]
    fn change_drops_only_its_own_routes() {
        let mut cache = RouteCache::default();
        let keys: [(&[u8], &[u8]); 4] = [(b"", b"q"), (b"", b"x"), (b"x", b"q"), (b"y", b"q")];
        for (exchange, key) in keys {
            cache.put(1, exchange, key, route());
        }
        let changes = [Changed::Queue("q".into()), Changed::Exchange("x".into())];
        cache.drop_changed(Some(changes.iter()));
        let kept = keys.map(|(exchange, key)| cache.get(1, exchange, key).is_some());
        assert_eq!(kept, [false, true, false, true]);
    }

    #[test]
    fn cache_size_is_bounded() {
        let mut cache = RouteCache::default();
        for key in 0..3 * ROUTES_MAX as u32 {
            cache.put(1, b"x", &key.to_be_bytes(), route());
            assert!(cache.routes.len() <= ROUTES_MAX);
        }
        assert!(cache.get(1, b"x", &0_u32.to_be_bytes()).is_some());
    }
}
