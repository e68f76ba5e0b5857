//! Finds the clients that have logged in with another password than their user's current one.

use std::sync::atomic::Ordering;

use leveret_stats::OldPasswordClient;
use rustc_hash::FxHashSet;

use super::Admin;
use crate::replicas::rpc::NodeQuery;

impl Admin {
    /// The clients of `user`, or of all users, on all nodes. Also returns the names of the nodes
    /// that are up and have not answered. Blocks.
    pub fn old_password_clients(
        &self,
        user: Option<&str>,
    ) -> (Vec<OldPasswordClient>, Vec<String>) {
        let mut clients = self.own_old_password_clients(user);
        let mut answered = Vec::from_iter(self.peers.own_id());
        let query = NodeQuery::OldPasswordClients(user.map(str::to_owned));
        for (peer, more) in self.peers.query_all::<Vec<OldPasswordClient>>(&query) {
            answered.push(peer);
            clients.extend(more);
        }
        let topology = self.base.topology();
        let missing = topology
            .nodes()
            .filter(|node| node.up && !answered.contains(&node.id));
        (clients, missing.map(|node| node.name.to_string()).collect())
    }

    /// This node's open connections, and then the sources that have logged in with a password that
    /// is still the old one and have no such connection.
    pub(crate) fn own_old_password_clients(&self, user: Option<&str>) -> Vec<OldPasswordClient> {
        let connections = self.base.connections().list();
        let logins = self.base.logins().with_old_password.list();
        let age_s = |ms: u64| self.base.now_ms().saturating_sub(ms) / 1000;
        let topology = self.base.topology();
        let wanted = |name: &str| {
            topology
                .user(name)
                .filter(|_| user.is_none_or(|only| only == name))
        };
        let mut clients = Vec::new();
        let mut connected = FxHashSet::default();
        for info in connections.iter().filter(|info| !info.for_http) {
            let id = info.password_id.load(Ordering::Relaxed);
            let outdated =
                wanted(&info.user).filter(|stored| id != 0 && id != stored.password.id());
            let Some(stored) = outdated else {
                continue;
            };
            let protocol = info.protocol().family();
            let from = info.peer.ip().to_canonical();
            connected.insert((id, protocol, from));
            clients.push(OldPasswordClient {
                user: info.user.to_string(),
                is_accepted: stored.is_old_password(id),
                node: self.base.name().to_owned(),
                protocol: protocol.to_owned(),
                from,
                connection: Some(info.name.clone()),
                client_name: info.client_name.as_deref().map(str::to_owned),
                login_age_s: age_s(info.opened_ms),
            });
        }
        for (login, at_ms) in logins {
            let id = login.password_id;
            if wanted(&login.user).is_some_and(|stored| stored.is_old_password(id))
                && !connected.contains(&(id, login.protocol, login.from))
            {
                clients.push(OldPasswordClient {
                    user: login.user,
                    is_accepted: true,
                    node: self.base.name().to_owned(),
                    protocol: login.protocol.to_owned(),
                    from: login.from,
                    connection: None,
                    client_name: None,
                    login_age_s: age_s(at_ms),
                });
            }
        }
        clients
    }
}
