//! The files of one TLS endpoint, and the checks of their content.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::{ServerName, UnixTime};
use rustls::sign::CertifiedKey;

use crate::error::{REISSUE, describe};
use crate::verifier::{Role, Trust};
use crate::{CrlCheck, FileError, Loaded, Verifier, expiry, key, pem, revocation};

/// The files of a TLS endpoint. It has no `Debug`, because of the password.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct Files {
    /// The CAs that peers are verified against. Without it, peers are not verified.
    pub ca: Option<PathBuf>,
    /// This endpoint's certificate, followed by its chain.
    pub certificate: Option<PathBuf>,
    /// The private key, unless it is in the certificate's file.
    pub key: Option<PathBuf>,
    /// The password of an encrypted key.
    pub password: Option<String>,
    /// Which certificates of a peer are looked up in revocation lists.
    pub crl_check: CrlCheck,
    /// Files and directories with revocation lists, in addition to those in the CA file.
    pub crl_sources: Vec<PathBuf>,
}

impl Files {
    /// The files and directories that [`Files::load`] reads.
    pub fn paths(&self) -> Vec<PathBuf> {
        let own = [&self.ca, &self.certificate, &self.key].into_iter();
        let lists = self.crl_sources.iter();
        let lists = lists.filter(|_| self.crl_check != CrlCheck::Off);
        own.flatten().chain(lists).cloned().collect()
    }

    /// Reads the files. Blocks.
    ///
    /// # Errors
    /// A file is unreadable or malformed, or the key belongs to another certificate.
    pub fn load(&self) -> Result<Credentials, FileError> {
        let identity = |path: &PathBuf| Ok((path.clone(), Arc::new(self.identity(path)?)));
        let trust = |path| Trust::load(path, self.crl_check, &self.crl_sources).map(Arc::new);
        Ok(Credentials {
            identity: self.certificate.as_ref().map(identity).transpose()?,
            trust: self.ca.as_deref().map(trust).transpose()?,
        })
    }

    fn identity(&self, path: &Path) -> Result<CertifiedKey, FileError> {
        let chain = pem::certificates(path)?;
        let key_path = self.key.as_deref().unwrap_or(path);
        let key = key::load(key_path, self.password.as_deref())?;
        let Some(leaf) = chain.first().and_then(expiry::parse) else {
            let reason = format!("the certificate is malformed. {REISSUE}");
            return Err(FileError::new(path, reason));
        };
        if key.public_key().as_deref() != Some(leaf.public_key().raw) {
            let reason = format!(
                "the certificate and its key cannot be used: {} is the key of another \
                 certificate than the first in this file",
                key_path.display()
            );
            return Err(FileError::new(path, reason));
        }
        Ok(CertifiedKey::new(chain, key))
    }
}

/// The content of [`Files`].
#[derive(Debug)]
pub struct Credentials {
    identity: Option<(PathBuf, Arc<CertifiedKey>)>,
    trust: Option<Arc<Trust>>,
}

impl Credentials {
    /// This endpoint's chain and key.
    pub fn identity(&self) -> Option<Arc<CertifiedKey>> {
        self.identity.as_ref().map(|(_, key)| Arc::clone(key))
    }

    /// A verifier of peers. Without a CA file it accepts any server, and asks no client for a
    /// certificate.
    pub fn verifier(&self) -> Verifier {
        Verifier::new(self.trust.clone())
    }

    /// Why a peer with the same CA file would reject this certificate, as that of a client or of
    /// the server `host`.
    pub fn mutual_flaw(&self, host: Option<&str>) -> Option<FileError> {
        self.flaw_for(&self.verifier(), host)
    }

    /// Like [`Self::mutual_flaw`], for a peer that verifies with `verifier`.
    pub fn flaw_for(&self, verifier: &Verifier, host: Option<&str>) -> Option<FileError> {
        let ((path, identity), trust) = self.identity.as_ref().zip(self.trust.as_ref())?;
        let (leaf, chain) = identity.cert.split_first()?;
        let name = host.and_then(|host| ServerName::try_from(host).ok());
        let mut roles = [Role::Server(name.as_ref()), Role::Client].into_iter();
        let error =
            roles.find_map(|role| verifier.verify(leaf, chain, role, UnixTime::now()).err())?;
        let reason = format!(
            "nodes with the CA file {} reject this certificate: it {}",
            trust.path.display(),
            describe(&error)
        );
        Some(FileError::new(path, reason))
    }

    /// Whether this certificate fails against the CA file of `peer`.
    pub fn is_rejected_by(&self, peer: &Credentials) -> bool {
        let (identity, trust) = (self.identity.clone(), peer.trust.clone());
        Credentials { identity, trust }.mutual_flaw(None).is_some()
    }

    /// The certificate file and the CA file, each with the expiry of what was loaded from it.
    pub(crate) fn expiries(&self) -> Vec<(PathBuf, i64)> {
        let own = self.identity.iter();
        let own = own.map(|(path, key)| (path, expiry::of_chain(&key.cert)));
        let ca = self.trust.iter();
        let ca = ca.map(|it| (&it.path, expiry::of_authorities(&it.certificates)));
        let all = own.chain(ca);
        all.filter_map(|(path, end)| Some((path.clone(), end?)))
            .collect()
    }

    pub(crate) fn overdue_lists(&self) -> Vec<FileError> {
        let trust = self.trust.iter();
        trust
            .flat_map(|it| revocation::overdue(&it.lists))
            .collect()
    }

    /// Reports a certificate that is outside its validity period.
    pub(crate) fn date_flaw(&self) -> Option<FileError> {
        let (path, identity) = self.identity.as_ref()?;
        let leaf = expiry::parse(identity.cert.first()?)?;
        let (start, end) = (leaf.validity().not_before, leaf.validity().not_after);
        let reason = match expiry::now_s() {
            now if now < start.timestamp() => format!("the certificate is not valid until {start}"),
            now if now > end.timestamp() => format!("the certificate expired on {end}"),
            _ => return None,
        };
        Some(FileError::new(path, reason))
    }
}

impl Loaded for Credentials {
    fn credentials(&self) -> Option<&Credentials> {
        Some(self)
    }
}
