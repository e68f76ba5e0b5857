//! The TLS versions, cipher suites and chain length that a listener or a client allows.

use crate::TlsVersion::{self, V1_2, V1_3};

/// The cipher suites of rustls, as (IANA number, version, IANA name, OpenSSL name).
#[rustfmt::skip]
const SUITES: [(u16, TlsVersion, &str, &str); 9] = [
    (0x1301, V1_3, "TLS_AES_128_GCM_SHA256", "TLS_AES_128_GCM_SHA256"),
    (0x1302, V1_3, "TLS_AES_256_GCM_SHA384", "TLS_AES_256_GCM_SHA384"),
    (0x1303, V1_3, "TLS_CHACHA20_POLY1305_SHA256", "TLS_CHACHA20_POLY1305_SHA256"),
    (0xc02b, V1_2, "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256", "ECDHE-ECDSA-AES128-GCM-SHA256"),
    (0xc02c, V1_2, "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384", "ECDHE-ECDSA-AES256-GCM-SHA384"),
    (0xcca9, V1_2, "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256", "ECDHE-ECDSA-CHACHA20-POLY1305"),
    (0xc02f, V1_2, "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", "ECDHE-RSA-AES128-GCM-SHA256"),
    (0xc030, V1_2, "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384", "ECDHE-RSA-AES256-GCM-SHA384"),
    (0xcca8, V1_2, "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256", "ECDHE-RSA-CHACHA20-POLY1305"),
];

/// What a TLS endpoint allows. The default allows everything that Leveret offers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsLimits {
    versions: Option<Allowed<TlsVersion>>,
    ciphers: Option<Allowed<u16>>,
    /// Maximum number of intermediate certificates in a peer's chain.
    pub depth: Option<u64>,
    /// Whether a listener's clients may resume their sessions. They may if it is not set.
    pub reuses_sessions: Option<bool>,
}

/// The members of a configured list that Leveret has. There may be none.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Allowed<T> {
    /// The list's key, for errors.
    key: &'static str,
    items: Vec<T>,
}

fn extend<T>(list: &mut Option<Allowed<T>>, key: &'static str, more: impl IntoIterator<Item = T>) {
    let items = Vec::new();
    list.get_or_insert(Allowed { key, items })
        .items
        .extend(more);
}

fn allows<T: PartialEq>(list: Option<&Allowed<T>>, item: &T) -> bool {
    list.is_none_or(|list| list.items.contains(item))
}

impl TlsLimits {
    /// Whether both the version list and the cipher list allow the suite with this IANA number.
    pub fn allows(&self, suite: u16) -> bool {
        SUITES.iter().any(|(number, version, ..)| {
            *number == suite
                && allows(self.versions.as_ref(), version)
                && allows(self.ciphers.as_ref(), number)
        })
    }

    /// The IANA numbers of the allowed cipher suites.
    pub fn suites(&self) -> Vec<u16> {
        let numbers = SUITES.iter().map(|(number, ..)| *number);
        numbers.filter(|number| self.allows(*number)).collect()
    }

    /// The key of the cipher list, if one is set.
    pub fn ciphers_key(&self) -> Option<&'static str> {
        self.ciphers.as_ref().map(|list| list.key)
    }

    /// Whether neither versions nor cipher suites are listed.
    pub(crate) fn allows_all_suites(&self) -> bool {
        self.versions.is_none() && self.ciphers.is_none()
    }

    /// Adds a member of the list `key`. `None` is a version that Leveret does not have.
    pub fn allow_version(&mut self, key: &'static str, version: Option<TlsVersion>) {
        extend(&mut self.versions, key, version);
    }

    /// Adds OpenSSL or IANA names, separated by colons, to the list `key`. Skips the suites that
    /// Leveret does not have.
    pub fn allow_ciphers(&mut self, key: &'static str, names: &str) {
        let is_named = |name: &str| {
            let mut names = names.split(':');
            names.any(|given| given.trim().eq_ignore_ascii_case(name))
        };
        let named = SUITES
            .iter()
            .filter(|(.., iana, openssl)| is_named(iana) || is_named(openssl));
        extend(&mut self.ciphers, key, named.map(|(number, ..)| *number));
    }

    /// Fills the unset limits of another listener from those of AMQP. The ciphers and the depth
    /// belong to AMQP's certificate, and the ciphers also to its versions.
    pub(crate) fn inherit(&mut self, amqp: &Self, has_own_certificate: bool) {
        if !has_own_certificate {
            self.depth = self.depth.or(amqp.depth);
            if self.allows_all_suites() {
                self.ciphers.clone_from(&amqp.ciphers);
            }
        }
        self.reuses_sessions = self.reuses_sessions.or(amqp.reuses_sessions);
        if self.versions.is_none() {
            self.versions.clone_from(&amqp.versions);
        }
    }

    /// If no handshake is possible, returns the key at fault and the error.
    pub fn problem(&self) -> Option<(&'static str, String)> {
        if let Some(Allowed { key, .. }) = self.versions.as_ref().filter(|v| v.items.is_empty()) {
            let text =
                format!("`{key}` names no version that Leveret offers. Add `tlsv1.2` or `tlsv1.3`");
            return Some((key, text));
        }
        let key = self.ciphers_key()?;
        if SUITES.iter().any(|(number, ..)| self.allows(*number)) {
            return None;
        }
        let usable = SUITES
            .iter()
            .filter(|(_, version, ..)| allows(self.versions.as_ref(), version));
        let usable: Vec<&str> = usable.map(|(.., openssl)| *openssl).collect();
        let text = format!(
            "`{key}` names no cipher suite that Leveret offers with the allowed TLS versions. \
             Add one of {}",
            usable.join(", ")
        );
        Some((key, text))
    }
}
