//! Keeps a share of each limit of the node or the cluster for other virtual hosts and for
//! administrators. [`Tenant`] has the rule.
//!
//! The limits themselves are enforced where they are counted. These checks refuse a tenant earlier.

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};

use leveret_amqp_codec::ReplyCode;
use leveret_topology::{Name, Refusal, SESSION_BYTES_MAX, Tenant, Topology, VHost};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

use super::{ClientSession, Fault, Held};
use crate::ConnectionInfo;
use crate::clients::connections::listener_of;
use crate::clients::in_use::Tally;

/// The memory that the connections of one virtual host hold on this node.
#[derive(Debug, Default)]
pub(super) struct Usage {
    /// Large bodies that are arriving.
    pub bodies: Arc<AtomicU64>,
    transactions: Arc<AtomicU64>,
}

/// The [`Usage`] of each virtual host that has a connection.
#[derive(Debug, Default)]
pub(super) struct Usages(Mutex<FxHashMap<Name, Weak<Usage>>>);

impl Usages {
    pub fn of(&self, vhost: &Name) -> Arc<Usage> {
        let mut all = self.0.lock();
        all.get(vhost).and_then(Weak::upgrade).unwrap_or_else(|| {
            all.retain(|_, usage| usage.strong_count() > 0);
            let usage = Arc::default();
            all.insert(vhost.clone(), Arc::downgrade(&usage));
            usage
        })
    }
}

/// The use of one limit.
struct Use<'a> {
    name: &'a str,
    limit: u64,
    /// The amounts that all virtual hosts use, and that the tenant's does.
    counts: (u64, u64),
    /// The amount that the request adds.
    more: u64,
    code: ReplyCode,
}

impl Use<'_> {
    /// Refuses the request if it is within the limit and beyond the tenant's share.
    fn check(&self, tenant: Tenant, vhost: &str) -> Result<(), Refusal> {
        let (used, own) = self.counts;
        let total = used + self.more;
        if total <= tenant.ceiling(self.limit, used, own) || total > self.limit {
            return Ok(());
        }
        let text = Tenant::refusal(vhost, self.name, self.limit);
        Err(Refusal::new(self.code, text))
    }
}

impl ClientSession {
    pub(super) fn own_tenant(&self, topology: &Topology) -> Tenant {
        let info = self.info.as_ref();
        info.map_or(topology.tenant(true), |info| {
            self.login.tenant(topology, info)
        })
    }

    /// Checks one use of a limit. The caller must not hold the topology lock.
    #[inline]
    fn check_share(&self, usage: &Use<'_>) -> Result<(), Fault> {
        if usage.counts.0 + usage.more <= Tenant::common_part(usage.limit) {
            return Ok(());
        }
        let tenant = self.own_tenant(&self.base.topology());
        Ok(usage.check(tenant, &self.principal.vhost)?)
    }

    /// Checks a new connection against the limits on sockets.
    pub(super) fn check_socket_share(
        &self,
        tenant: Tenant,
        info: &ConnectionInfo,
        tally: &Tally,
    ) -> Result<(), Refusal> {
        let Some(opening) = self.login.opening().filter(|it| !it.peer.within) else {
            return Ok(());
        };
        let (listener, vhost) = (listener_of(info.protocol()), &info.vhost);
        let each = tally.sockets.values().map(|it| it.all_and(vhost));
        let all = each.fold((0, 0), |sum, it| (sum.0 + it.0, sum.1 + it.1));
        let of_listener = tally.sockets.get(&listener).map(|it| it.all_and(vhost));
        // The system assigns the lowest free descriptor, so all lower ones are in use.
        let slot = opening.slot.as_ref();
        let (descriptor, descriptors) = slot.and_then(|it| it.descriptor()).unzip();
        let limits = [
            (
                "connections (connection_max)",
                self.base.current_config().net.connection_max,
                all,
            ),
            (
                "connections of this protocol",
                self.protocols().of(listener).connections_max,
                of_listener.unwrap_or_default(),
            ),
            (
                "file descriptors",
                descriptors,
                (descriptor.unwrap_or(0), all.1),
            ),
        ];
        let checked = limits.into_iter().try_for_each(|(name, limit, counts)| {
            let usage = Use {
                name,
                limit: limit.unwrap_or(u64::MAX),
                counts,
                more: 1,
                code: ReplyCode::NotAllowed,
            };
            usage.check(tenant, vhost)
        });
        // A refused client may keep its socket open for seconds, which must not cost others a slot.
        checked.inspect_err(|_| slot.into_iter().for_each(|slot| slot.release()))
    }

    /// Checks a new channel against `channel_max_per_node`.
    pub(super) fn check_channel_share(&self) -> Result<(), Fault> {
        let Some(limit) = self.parts.rules.restrictions().counts.channels else {
            return Ok(());
        };
        self.check_share(&Use {
            name: "channels (channel_max_per_node)",
            limit,
            counts: self.base.connections().channels_with(&self.principal.vhost),
            more: 1,
            code: ReplyCode::NotAllowed,
        })
    }

    /// The sum of `count` over all virtual hosts, and its value for the connection's.
    fn count_in_vhosts(&self, count: impl Fn(&VHost) -> u64) -> (u64, u64) {
        let topology = self.base.topology();
        let own = topology.vhost(&self.principal.vhost).map_or(0, &count);
        (topology.vhosts().map(count).sum(), own)
    }

    fn check_object_share(
        &self,
        (name, limit): (&str, Option<u64>),
        count: fn(&VHost) -> usize,
        more: u64,
    ) -> Result<(), Fault> {
        limit.map_or(Ok(()), |limit| {
            self.check_share(&Use {
                name,
                limit,
                counts: self.count_in_vhosts(|it| count(it) as u64),
                more,
                code: ReplyCode::PreconditionFailed,
            })
        })
    }

    /// Checks `more` new queues against `cluster_queue_limit`.
    pub(super) fn check_queue_share(&self, more: u64) -> Result<(), Fault> {
        let limit = self.parts.rules.restrictions().counts.queues;
        self.check_object_share(
            ("queues (cluster_queue_limit)", limit),
            VHost::declared_queue_count,
            more,
        )
    }

    /// Checks a new exchange against `cluster_exchange_limit`.
    pub(super) fn check_exchange_share(&self) -> Result<(), Fault> {
        let limit = self.parts.rules.restrictions().counts.exchanges;
        self.check_object_share(
            ("exchanges (cluster_exchange_limit)", limit),
            VHost::exchange_count,
            1,
        )
    }

    /// Checks that the stored sessions may grow by `more` bytes.
    pub(super) fn check_session_share(&self, more: u64) -> Result<(), Fault> {
        if more == 0 {
            return Ok(());
        }
        let topology = self.base.topology();
        let own = topology.vhost(&self.principal.vhost).map(VHost::stored);
        let counts = (
            topology.session_bytes(),
            own.map_or(0, |it| it.session_bytes()),
        );
        drop(topology);
        self.check_share(&Use {
            name: "the bytes of stored sessions",
            limit: SESSION_BYTES_MAX,
            counts,
            more,
            code: ReplyCode::ResourceError,
        })
    }

    /// Checks that the virtual host's `max-bytes` allows `more` bytes of sessions or wills that
    /// outlive their connection. Queued messages do not count, so a backlog keeps no consumer out.
    pub(super) fn check_session_max_bytes(&self, more: u64) -> Result<(), Fault> {
        /// The bytes of sessions that any `max-bytes` allows.
        const ALLOWED_BYTES_MIN: u64 = 256 << 10;
        let topology = self.base.topology();
        if let Some(vhost) = topology.vhost(&self.principal.vhost)
            && let Some(max_bytes) = vhost.limits().max_bytes()
            && more > 0
            && vhost.stored().session_bytes() + more > max_bytes.max(ALLOWED_BYTES_MIN)
        {
            let text = format!(
                "the stored sessions and wills of vhost '{}' have reached its limit max-bytes \
                 ({max_bytes})",
                vhost.name()
            );
            return Err(Fault::new(ReplyCode::ResourceError, text));
        }
        Ok(())
    }

    /// Like [`ClientSession::check_session_share`], for the progress of transfers. These go on for a
    /// while after the virtual host's new sessions are refused.
    pub(super) fn check_progress_share(&self, more: u64) -> Result<(), Fault> {
        const OWN_BYTES_MAX: u64 = SESSION_BYTES_MAX / 10 * 9;
        let topology = self.base.topology();
        let vhost = topology.vhost(&self.principal.vhost);
        let own = vhost.map_or(0, |it| it.stored().session_bytes());
        let is_beyond = more > 0 && own + more > OWN_BYTES_MAX;
        if is_beyond && self.own_tenant(&topology) == Tenant::ORDINARY {
            let name = "the bytes of stored sessions";
            let text = Tenant::refusal(&self.principal.vhost, name, SESSION_BYTES_MAX);
            return Err(Fault::new(ReplyCode::ResourceError, text));
        }
        Ok(())
    }

    /// Counts a transaction that has grown to `bytes` for the virtual host, until `held` is dropped.
    ///
    /// # Errors
    /// 406 if the virtual host's open transactions exceed its share of the node's limit.
    #[inline]
    pub fn hold_transaction(&self, held: &mut Held, bytes: usize) -> Result<(), Fault> {
        let Some(usage) = self.flow.usage() else {
            return Ok(());
        };
        let own = held.set(&usage.transactions, bytes as u64);
        let (open, limit) = self.parts.queues.open_transactions(bytes);
        self.check_share(&Use {
            name: "the bytes of open transactions",
            limit,
            counts: (open, own),
            more: 0,
            code: ReplyCode::PreconditionFailed,
        })
    }
}
