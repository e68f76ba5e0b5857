//! The files of one TLS endpoint, and the checks of their content.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::CertifiedKey;

use crate::error::{REISSUE, describe};
use crate::verifier::{Role, Trust};
use crate::{
    CrlCheck, FileError, Loaded, Verifier, algorithm, chain, expiry, key, pem, revocation,
};

/// The files of a TLS endpoint. It has no `Debug`, because of the password.
#[derive(Clone, Default)]
pub struct Files {
    /// The CAs that peers are verified against. Without it, peers are not verified.
    pub ca: Option<PathBuf>,
    /// The CA file is the system's bundle, so its CAs that cannot be verified are no error.
    pub is_system_ca: bool,
    /// This endpoint's certificate, and those of its issuers that the CA file lacks.
    pub certificate: Option<PathBuf>,
    /// The private key, unless it is in the certificate's file.
    pub key: Option<PathBuf>,
    /// The password of an encrypted key.
    pub password: Option<String>,
    /// Which certificates of a peer are looked up in revocation lists.
    pub crl_check: CrlCheck,
    /// Files and directories with revocation lists, in addition to those in the CA file.
    pub crl_sources: Vec<PathBuf>,
    /// The CA file of an endpoint that does not verify its peers.
    issuers: Option<PathBuf>,
}

impl Files {
    /// Has the chain completed from the CA file `path` if there is none to verify peers with.
    pub fn complete_chain_from(&mut self, path: Option<&Path>) {
        let is_needed = self.ca.is_none() && self.certificate.is_some();
        self.issuers = path.filter(|_| is_needed).map(Path::to_owned);
    }

    /// The files and directories that [`Files::load`] reads.
    pub fn paths(&self) -> Vec<PathBuf> {
        let own = [&self.ca, &self.certificate, &self.key, &self.issuers].into_iter();
        let lists = self.crl_sources.iter();
        let lists = lists.filter(|_| self.crl_check != CrlCheck::Off);
        own.flatten().chain(lists).cloned().collect()
    }

    /// Reads the files. Blocks.
    ///
    /// # Errors
    /// A file is unreadable or malformed, the key belongs to another certificate, or a CA or a
    /// revocation list has an algorithm that cannot be verified.
    pub fn load(&self) -> Result<Credentials, FileError> {
        let trust = |path| Trust::load(path, self.crl_check, &self.crl_sources).map(Arc::new);
        let trust = self.ca.as_deref().map(trust).transpose()?;
        if let Some(trust) = trust.as_ref().filter(|_| !self.is_system_ca) {
            algorithm::check(&trust.path, &trust.certificates, true)?;
        }
        // An endpoint that does not verify its peers starts with any CA file.
        let issuers = self.issuers.as_deref().map(pem::certificates).transpose();
        let authorities: &[CertificateDer<'static>] = match (&trust, &issuers) {
            (Some(trust), _) => &trust.certificates,
            (None, Ok(Some(issuers))) => issuers,
            (None, _) => &[],
        };
        let identity = |path| self.identity(path, authorities).map(Arc::new);
        Ok(Credentials {
            identity: self.certificate.as_deref().map(identity).transpose()?,
            issuers_error: issuers.err(),
            trust,
        })
    }

    fn identity(
        &self,
        path: &Path,
        authorities: &[CertificateDer<'static>],
    ) -> Result<Identity, FileError> {
        let own = pem::certificates(path)?;
        let parsed = own
            .iter()
            .filter_map(|der| Some((der, expiry::parse(der)?)));
        let parsed: Vec<_> = parsed.collect();
        if parsed.is_empty() {
            let reason = format!("the certificate is malformed. {REISSUE}");
            return Err(FileError::new(path, reason));
        }
        let key_path = self.key.as_deref().unwrap_or(path);
        let public_keys = Vec::from_iter(parsed.iter().map(|(_, one)| one.public_key()));
        let key = key::load(key_path, self.password.as_deref(), &public_keys)?;
        let Some((leaf, _)) = parsed
            .iter()
            .find(|(_, one)| key.public_key().as_deref() == Some(one.public_key().raw))
        else {
            let reason = format!(
                "the certificate and its key cannot be used: {} is the key of another \
                 certificate than those in this file",
                key_path.display()
            );
            return Err(FileError::new(path, reason));
        };
        let chain = chain::build(leaf, &own, authorities);
        let (given, added): (Vec<_>, Vec<_>) =
            chain.iter().cloned().partition(|der| own.contains(der));
        let ca = self.ca.clone().or_else(|| self.issuers.clone());
        Ok(Identity {
            path: path.to_owned(),
            end_s: expiry::of_chain(&given),
            added: ca.zip(expiry::of_chain(&added)),
            key: Arc::new(CertifiedKey::new(chain, key)),
        })
    }
}

/// An endpoint's chain and key.
#[derive(Debug)]
struct Identity {
    /// The certificate file.
    path: PathBuf,
    /// When the first certificate from that file expires.
    end_s: Option<i64>,
    /// The CA file if it has added to the chain, and when the first of those certificates expires.
    added: Option<(PathBuf, i64)>,
    key: Arc<CertifiedKey>,
}

/// The content of [`Files`].
#[derive(Debug)]
pub struct Credentials {
    identity: Option<Arc<Identity>>,
    trust: Option<Arc<Trust>>,
    /// Why the CA file of an endpoint that does not verify its peers could not be read.
    issuers_error: Option<FileError>,
}

impl Credentials {
    /// This endpoint's chain and key.
    pub fn identity(&self) -> Option<Arc<CertifiedKey>> {
        self.identity.as_ref().map(|own| Arc::clone(&own.key))
    }

    /// Checks the algorithms of this endpoint's chain. Its CA usually issues the peers'
    /// certificates too, and those would all be refused.
    ///
    /// # Errors
    /// A certificate of the chain has a key or a signature that cannot be verified.
    pub fn check_own_algorithms(&self) -> Result<(), FileError> {
        let Some(own) = &self.identity else {
            return Ok(());
        };
        let trusted = self.trust.as_ref().map(|trust| &trust.certificates);
        let mut chain = own.key.cert.clone();
        chain.retain(|link| !trusted.is_some_and(|trusted| trusted.contains(link)));
        algorithm::check(&own.path, &chain, false)
    }

    /// A verifier of peers. Without a CA file it accepts any server, and asks no client for a
    /// certificate.
    pub fn verifier(&self) -> Verifier {
        Verifier::new(self.trust.clone())
    }

    /// Why a peer that verifies with `verifier` would reject this certificate, as that of a client
    /// or of the server `host`.
    pub fn flaw_for(&self, verifier: &Verifier, host: Option<&str>) -> Option<FileError> {
        let (identity, trust) = self.identity.as_ref().zip(self.trust.as_ref())?;
        let (leaf, chain) = identity.key.cert.split_first()?;
        let name = host.and_then(|host| ServerName::try_from(host).ok());
        let mut roles = [Role::Server(name.as_ref()), Role::Client].into_iter();
        let error =
            roles.find_map(|role| verifier.verify(leaf, chain, role, UnixTime::now()).err())?;
        let reason = format!(
            "nodes with the CA file {} reject this certificate: it {}",
            trust.path.display(),
            describe(&error)
        );
        Some(FileError::new(&identity.path, reason))
    }

    /// Reports a damaged CA file that leaves this certificate without the issuers of `current`.
    pub(crate) fn lost_issuers(&self, current: &Credentials) -> Option<FileError> {
        let (new, old) = self.identity.as_ref().zip(current.identity.as_ref())?;
        let is_shorter = old.added.is_some() && new.key.cert.len() < old.key.cert.len();
        self.issuers_error.clone().filter(|_| is_shorter)
    }

    /// The certificate file and the CA file, each with the expiry of what was loaded from it.
    pub(crate) fn expiries(&self) -> Vec<(PathBuf, i64)> {
        let own = self.identity.iter();
        let own = own.map(|own| (&own.path, own.end_s));
        let added = self.identity.iter().filter_map(|own| own.added.as_ref());
        let added = added.filter(|_| self.trust.is_none());
        let added = added.map(|(path, end_s)| (path, Some(*end_s)));
        let ca = self.trust.iter();
        let ca = ca.map(|it| (&it.path, expiry::of_authorities(&it.certificates)));
        let all = own.chain(added).chain(ca);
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
        let identity = self.identity.as_ref()?;
        let leaf = expiry::parse(identity.key.cert.first()?)?;
        let (start, end) = (leaf.validity().not_before, leaf.validity().not_after);
        let reason = match expiry::now_s() {
            now if now < start.timestamp() => format!("the certificate is not valid until {start}"),
            now if now > end.timestamp() => format!("the certificate expired on {end}"),
            _ => return None,
        };
        Some(FileError::new(&identity.path, reason))
    }
}

impl Loaded for Credentials {
    fn credentials(&self) -> Option<&Credentials> {
        Some(self)
    }
}
