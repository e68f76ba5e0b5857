//! The TLS sessions that clients may resume.
//!
//! rustls does not verify the client's certificate when it resumes a session, and each resumption
//! issues new tickets. So a session is stored with its client's chain, and counts as unknown once
//! that chain does not verify. The client then gets a full handshake.

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::sync::{Arc, OnceLock};

use leveret_tls::Verifier;
use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::StoresServerSessions;
use rustls::server::danger::ClientCertVerifier;

/// The number of sessions that a listener stores, as in rustls. A new one replaces the oldest.
const SESSIONS_MAX: usize = 256;

/// The certificates of a client, once its handshake has succeeded. It may have sent none.
type Chain = Arc<OnceLock<Vec<CertificateDer<'static>>>>;

/// The sessions of one listener, by their ids. A reload of the listener's files discards them.
#[derive(Default)]
pub(super) struct Sessions {
    by_id: HashMap<Vec<u8>, (Vec<u8>, Chain)>,
    oldest_first: VecDeque<Vec<u8>>,
}

/// The access of one handshake to its listener's sessions.
pub(super) struct Resumption {
    pub(super) sessions: Arc<Mutex<Sessions>>,
    pub(super) verifier: Arc<Verifier>,
    /// The chain of the sessions that this handshake stores.
    pub(super) chain: Chain,
}

impl fmt::Debug for Resumption {
    /// Omits the sessions' secrets.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Resumption")
    }
}

impl Resumption {
    fn if_verified(&self, (session, chain): (Vec<u8>, Chain)) -> Option<Vec<u8>> {
        if let [leaf, intermediates @ ..] = chain.get()?.as_slice() {
            let now = UnixTime::now();
            let verified = self.verifier.verify_client_cert(leaf, intermediates, now);
            verified.ok()?;
        }
        Some(session)
    }
}

impl StoresServerSessions for Resumption {
    fn put(&self, id: Vec<u8>, session: Vec<u8>) -> bool {
        let mut sessions = self.sessions.lock();
        if sessions.oldest_first.len() >= SESSIONS_MAX
            && let Some(oldest) = sessions.oldest_first.pop_front()
        {
            sessions.by_id.remove(&oldest);
        }
        sessions.oldest_first.push_back(id.clone());
        let chain = Arc::clone(&self.chain);
        sessions.by_id.insert(id, (session, chain));
        true
    }

    fn get(&self, id: &[u8]) -> Option<Vec<u8>> {
        let stored = self.sessions.lock().by_id.get(id)?.clone();
        self.if_verified(stored)
    }

    fn take(&self, id: &[u8]) -> Option<Vec<u8>> {
        let stored = self.sessions.lock().by_id.remove(id)?;
        self.if_verified(stored)
    }

    fn can_cache(&self) -> bool {
        true
    }
}
