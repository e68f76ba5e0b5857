//! The TLS settings of a listener.

use std::fmt;
use std::path::PathBuf;

use crate::macros::settings;
use crate::{Named, TlsLimits};

settings! {
    /// The TLS settings of a listener. It reads the files, and again when they change.
    #[derive(Eq)]
    struct TlsConfig {
        /// PEM, the certificate authorities that client certificates are checked against.
        pub ca_file: Option<PathBuf>,
        /// PEM, this server's certificate and its chain.
        pub cert_file: Option<PathBuf>,
        /// PEM, this server's private key.
        pub key_file: Option<PathBuf>,
        /// Further certificates, for the clients that ask for one of their names.
        pub sni: Named<SniCertificate>,
        /// `verify_peer`: ask for a client certificate and check it.
        pub verify_peer: bool,
        /// Refuse clients without a certificate. Only with `verify_peer`.
        pub require_peer_cert: bool,
        /// The key's password, and the revocation lists that clients are checked against.
        pub files: TlsFileOptions,
        /// The allowed versions, cipher suites and client chains.
        pub limits: TlsLimits,
        /// How the name of an EXTERNAL login is taken from a client certificate.
        pub login_from: CertLogin,
        /// With [`CertLogin::SubjectAltName`]: the kind of name.
        pub login_san_kind: SanKind,
        /// With [`CertLogin::SubjectAltName`]: which of the names of that kind, from 0.
        pub login_san_index: usize,
        /// Poll interval of the files, in milliseconds.
        pub reload_interval_ms: u64 = 5_000,
    }
}

impl TlsConfig {
    /// The settings for each certificate of the listener, starting with the default one. They differ
    /// in nothing else, so a client cannot avoid a check by its choice of a name.
    pub fn by_certificate(&self) -> Vec<TlsConfig> {
        let default = TlsConfig {
            sni: Named::default(),
            ..self.clone()
        };
        let mut all = vec![default.clone()];
        for certificate in self.sni.values() {
            let mut tls = default.clone();
            tls.cert_file.clone_from(&certificate.cert_file);
            tls.key_file.clone_from(&certificate.key_file);
            tls.files.password.clone_from(&certificate.password);
            all.push(tls);
        }
        all
    }

    pub(crate) fn has_certificate(&self) -> bool {
        self.cert_file.is_some() || self.key_file.is_some()
    }

    /// The settings of `amqp`, with the files and the limits that another listener gives in `self`.
    /// The caller decides whether clients are verified.
    pub(crate) fn inheriting(&self, amqp: &TlsConfig) -> TlsConfig {
        let mut tls = TlsConfig {
            files: self.files.clone(),
            limits: self.limits.clone(),
            ..amqp.clone()
        };
        tls.limits.inherit(&amqp.limits, self.has_certificate());
        if self.has_certificate() {
            tls.cert_file.clone_from(&self.cert_file);
            tls.key_file.clone_from(&self.key_file);
            tls.sni = Named::default();
        } else {
            tls.files.inherit(&amqp.files);
        }
        if self.ca_file.is_some() {
            tls.ca_file.clone_from(&self.ca_file);
        }
        tls
    }
}

/// A certificate that a listener chooses by Server Name Indication (SNI).
#[derive(Clone, Default, PartialEq, Eq)]
pub struct SniCertificate {
    pub(crate) cert_file: Option<PathBuf>,
    pub(crate) key_file: Option<PathBuf>,
    pub(crate) password: Option<String>,
}

impl fmt::Debug for SniCertificate {
    /// Omits the password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SniCertificate({:?})", self.cert_file)
    }
}

/// What a TLS endpoint needs besides the paths of its certificate, key and CA file.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct TlsFileOptions {
    /// The password of an encrypted key.
    pub password: Option<String>,
    /// The value of `crl_check`.
    pub crl_check: Option<String>,
    /// The node's directories and files with revocation lists.
    pub crl_sources: Vec<PathBuf>,
}

impl fmt::Debug for TlsFileOptions {
    /// Omits the password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "TlsFileOptions({:?}, {:?})",
            self.crl_check, self.crl_sources
        )
    }
}

impl TlsFileOptions {
    /// Fills the unset options from `other`.
    pub(crate) fn inherit(&mut self, other: &Self) {
        self.password = self.password.take().or_else(|| other.password.clone());
        self.crl_check = self.crl_check.take().or_else(|| other.crl_check.clone());
    }
}

/// A version of TLS that is offered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsVersion {
    /// RFC 5246.
    V1_2,
    /// RFC 8446.
    V1_3,
}

impl TlsVersion {
    /// The version that Erlang calls `name`, if Leveret has it.
    pub fn named(name: &str) -> Option<TlsVersion> {
        match name {
            "tlsv1.2" => Some(TlsVersion::V1_2),
            "tlsv1.3" => Some(TlsVersion::V1_3),
            _ => None,
        }
    }
}

/// Where an EXTERNAL login finds its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum CertLogin {
    /// The whole subject, as RFC 4514 writes it.
    #[default]
    DistinguishedName,
    /// The subject's common names, joined with commas.
    CommonName,
    /// A subject alternative name.
    SubjectAltName,
}

/// A kind of subject alternative name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SanKind {
    /// A host name.
    #[default]
    Dns,
    /// An address.
    Ip,
    /// RFC 822.
    Email,
    /// A URI.
    Uri,
    /// `otherName`.
    Other,
}
