//! The clients that have logged in with another password than their user's current one.

use std::net::IpAddr;

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};

/// Limit on the remembered sources. A full table forgets the one that has been quiet for longest.
const SOURCES_MAX: usize = 10_000;

/// The source of a login with an old password.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct OldLogin {
    /// The user.
    pub user: String,
    /// The id of the password's hash.
    pub password_id: u64,
    /// A name of [`crate::LoginReport::protocol`].
    pub protocol: &'static str,
    /// The client's address.
    pub from: IpAddr,
}

/// The time of each source's latest login with an old password, since the node's start. It shows
/// the clients that keep no connection open.
#[derive(Debug, Default)]
pub struct OldLogins(Mutex<FxHashMap<OldLogin, u64>>);

impl OldLogins {
    /// Records a successful login.
    pub fn record(&self, login: OldLogin, now_ms: u64) {
        let mut all = self.0.lock();
        all.insert(login, now_ms);
        if all.len() > SOURCES_MAX
            && let Some((quietest, _)) = all.iter().min_by_key(|(_, ms)| **ms)
        {
            let quietest = quietest.clone();
            all.remove(&quietest);
        }
    }

    /// All sources, each with the time of its latest login.
    pub fn list(&self) -> Vec<(OldLogin, u64)> {
        Vec::from_iter(self.0.lock().clone())
    }
}

/// An open connection, or the latest login of a source that has none.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct OldPasswordClient {
    /// The user.
    pub user: String,
    /// The password still works. Otherwise the client's next login fails.
    pub is_accepted: bool,
    /// The node's name.
    pub node: String,
    /// A name of [`crate::LoginReport::protocol`].
    pub protocol: String,
    /// The client's address.
    pub from: IpAddr,
    /// The name of the open connection.
    pub connection: Option<String>,
    /// The name that the client gave that connection.
    pub client_name: Option<String>,
    /// The time since the login.
    pub login_age_s: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_table_forgets_the_quietest_source() {
        let logins = OldLogins::default();
        for number in 0..=SOURCES_MAX as u64 {
            let login = OldLogin {
                user: number.to_string(),
                password_id: 1,
                protocol: "http",
                from: IpAddr::from([127, 0, 0, 1]),
            };
            logins.record(login, number);
        }
        let times = Vec::from_iter(logins.list().into_iter().map(|(_, ms)| ms));
        assert_eq!((times.len(), times.iter().min()), (SOURCES_MAX, Some(&1)));
    }
}
