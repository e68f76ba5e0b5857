//! The certificates that the nodes show to clients: from the installation's CA, or copies of the
//! operator's files.

use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use leveret_host::wall_time;
use leveret_tls::{Credentials, Files, certificates_as_text, chain_file_expiry};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PublicKeyData, SerialNumber,
};
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{ServerName, UnixTime};
use sha2::{Digest, Sha256};

use crate::folder::{Access, Folder, hex, read_text};
use crate::installation::{Installation, OwnFiles};
use crate::name::Host;

const CA_FILE: &str = "ca.pem";
const CA_KEY_FILE: &str = "ca.key";
const CERTIFICATE_FILE: &str = "server.pem";
const KEY_FILE: &str = "server.key";

/// Apple's systems refuse a server's certificate that lasts more than 825 days.
const VALIDITY: Duration = Duration::from_hours(730 * 24);
const CA_VALIDITY: Duration = Duration::from_hours(3650 * 24);
/// A run renews a certificate that expires this soon. `doctor` warns later, from 30 days.
const RENEWAL_PERIOD: Duration = Duration::from_hours(90 * 24);
/// A certificate is valid this long before its issue, for clients whose clocks are behind.
const CLOCK_TOLERANCE: Duration = Duration::from_hours(24);

/// Plans the CA file, and each host's certificate and key. Returns notes for the operator.
pub(crate) fn plan(
    folder: &mut Folder,
    before: &Installation,
    after: &Installation,
    is_renewal: bool,
) -> Result<Vec<String>, String> {
    let mut notes = Vec::new();
    let has_new_names = before.certified_names() != after.certified_names();
    let has_new_proxy = after
        .proxies
        .iter()
        .any(|proxy| !before.names().contains(&proxy.name));
    let mut due = Vec::new();
    for host in &after.hosts {
        let certificate = host.file(CERTIFICATE_FILE);
        let key = host.file(KEY_FILE);
        let is_missing = folder.read(&certificate)?.is_none() || folder.read(&key)?.is_none();
        let is_outdated = match after.own_files {
            Some(_) => has_new_names || has_new_proxy,
            None => has_new_names || expires_within(&folder.path(&certificate), RENEWAL_PERIOD),
        };
        // A certificate and its key change together.
        let is_edited = folder.is_edited(&certificate)? || folder.is_edited(&key)?;
        let is_protected = folder.is_protected(&certificate)? || folder.is_protected(&key)?;
        let is_due = is_renewal || is_missing || is_outdated || (is_edited && !is_protected);
        if is_due && !is_protected {
            due.push(host);
            continue;
        }
        if is_due {
            notes.push(format!(
                "the certificate or the key of {host} was edited, so both are unchanged. Renew \
                 them yourself, or run again with --force."
            ));
        }
        folder.keep(&certificate)?;
        folder.keep(&key)?;
    }
    let ca = match (&after.own_files, folder.read(CA_FILE)?) {
        (_, Some(ca)) if due.is_empty() => {
            folder.keep(CA_FILE)?;
            ca
        }
        (Some(files), _) => copy(folder, after, files, &due, &mut notes)?,
        (None, ca) => issue(folder, after, ca, &due, &mut notes)?,
    };
    folder.put("prometheus/leveret-ca.pem", &ca, Access::Public)?;
    for host in &after.hosts {
        folder.put(&host.file(CA_FILE), &ca, Access::Private)?;
    }
    Ok(notes)
}

/// A file that cannot be used counts as expired.
fn expires_within(path: &Path, period: Duration) -> bool {
    let limit = (wall_time() + period).duration_since(UNIX_EPOCH);
    let limit_s = limit.unwrap_or_default().as_secs().cast_signed();
    chain_file_expiry(path).is_none_or(|end_s| end_s < limit_s)
}

/// Issues certificates for `hosts`. Returns the text of the CA file, which was `current`.
fn issue(
    folder: &mut Folder,
    installation: &Installation,
    current: Option<String>,
    hosts: &[&Host],
    notes: &mut Vec<String>,
) -> Result<String, String> {
    let ca_key = folder.secret(CA_KEY_FILE, new_key)?;
    let ca_key = parse_key(&ca_key, &folder.path(CA_KEY_FILE))?;
    let authority = authority_parameters(&ca_key)?;
    let ca_path = folder.path(CA_FILE);
    if current.is_some() && (folder.is_edited(CA_FILE)? || !has_matching_ca(folder)) {
        return Err(format!(
            "{} and {CA_KEY_FILE} are not the pair that `leveret init` wrote. Put them back. For a \
             CA of your own, give --cert, --key and --ca",
            ca_path.display()
        ));
    }
    let ca = match current {
        Some(ca) if !expires_within(&ca_path, VALIDITY) => ca,
        current => {
            if current.is_some() {
                notes.push(format!(
                    "{} is new. Give it to all clients before their copy expires.",
                    ca_path.display()
                ));
            }
            authority.self_signed(&ca_key).map_err(failed)?.pem()
        }
    };
    folder.put(CA_FILE, &ca, Access::Public)?;

    // kombu verifies every host of a list by the name of the first one that it has tried. Each
    // certificate therefore has all names.
    let names = installation.certified_names();
    let issuer = Issuer::new(authority, ca_key);
    for host in hosts {
        let key_file = host.file(KEY_FILE);
        // The key stays, so that a node that reloads during a copy finds a matching pair.
        let key_text = match folder.read(&key_file)? {
            Some(text) if KeyPair::from_pem(&text).is_ok() => text,
            _ => new_key()?,
        };
        let key = parse_key(&key_text, &folder.path(&key_file))?;
        let mut leaf = parameters(names.clone(), "Leveret node", VALIDITY)?;
        leaf.is_ca = IsCa::ExplicitNoCa;
        leaf.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        leaf.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        leaf.use_authority_key_identifier_extension = true;
        let certificate = leaf.signed_by(&key, &issuer).map_err(failed)?.pem();
        folder.put(&key_file, &key_text, Access::Private)?;
        folder.put(&host.file(CERTIFICATE_FILE), &certificate, Access::Private)?;
    }
    Ok(ca)
}

/// Whether the folder's CA file belongs to its CA key.
fn has_matching_ca(folder: &Folder) -> bool {
    let mut files = Files::default();
    files.certificate = Some(folder.path(CA_FILE));
    files.key = Some(folder.path(CA_KEY_FILE));
    files.load().is_ok()
}

/// The CA's name follows from its key, so a renewed CA file verifies the earlier certificates.
fn authority_parameters(key: &KeyPair) -> Result<CertificateParams, String> {
    let id = hex(&Sha256::digest(key.der_bytes())[..4]);
    let mut authority = parameters(Vec::new(), &format!("Leveret CA {id}"), CA_VALIDITY)?;
    authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    authority.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(authority)
}

fn parameters(
    names: Vec<String>,
    common_name: &str,
    validity: Duration,
) -> Result<CertificateParams, String> {
    let mut parameters = CertificateParams::new(names).map_err(failed)?;
    parameters.distinguished_name = DistinguishedName::new();
    parameters
        .distinguished_name
        .push(DnType::CommonName, common_name);
    parameters.not_before = (wall_time() - CLOCK_TOLERANCE).into();
    parameters.not_after = (wall_time() + validity).into();
    // The default follows from the key, and browsers refuse a serial number that is used twice.
    let mut serial = [0; 16];
    leveret_host::random::fill(&mut serial).map_err(failed)?;
    parameters.serial_number = Some(SerialNumber::from_slice(&serial));
    Ok(parameters)
}

/// A P-256 key in PEM.
fn new_key() -> Result<String, String> {
    Ok(KeyPair::generate().map_err(failed)?.serialize_pem())
}

fn parse_key(text: &str, path: &Path) -> Result<KeyPair, String> {
    KeyPair::from_pem(text).map_err(|error| format!("{}: {error}", path.display()))
}

fn failed(error: impl std::fmt::Display) -> String {
    format!("cannot issue a certificate: {error}")
}

/// Verifies the operator's files for `hosts` as a client would, and copies them. Returns the text
/// of the CA file.
fn copy(
    folder: &mut Folder,
    installation: &Installation,
    own: &OwnFiles,
    hosts: &[&Host],
    notes: &mut Vec<String>,
) -> Result<String, String> {
    let unreadable = |path: &Path| format!("{} has no readable certificate in PEM", path.display());
    for host in hosts {
        let of_host =
            |path: &Path| PathBuf::from(path.to_string_lossy().replace("{host}", host.as_str()));
        let certificate = of_host(&own.certificate);
        let key = of_host(&own.key);
        let mut files = Files::default();
        files.ca = Some(own.ca.clone());
        // The CA file may be the system's bundle.
        files.is_system_ca = true;
        files.certificate = Some(certificate.clone());
        files.key = Some(key.clone());
        let credentials = files.load().map_err(|error| error.to_string())?;
        let proxies = installation.proxies.iter().map(|proxy| &proxy.name);
        for name in proxies.chain([*host]) {
            verify(&credentials, name).map_err(|reason| {
                format!(
                    "clients that connect to {name} would refuse {}: {reason}",
                    certificate.display()
                )
            })?;
        }
        let is_unnamed = |other: &Host| verify(&credentials, other).is_err();
        if installation.proxies.is_empty() && installation.hosts.iter().any(is_unnamed) {
            notes.push(format!(
                "{} does not name all hosts. oslo.messaging and Celery verify each host by the \
                 first one's name, so they cannot fail over to {host}.",
                certificate.display()
            ));
        }
        let is_local = |name: &Host| name.as_str() == "localhost";
        if installation.names().iter().any(is_local) && is_unnamed(&Host::parse("127.0.0.1")?) {
            notes.push(format!(
                "{} does not name 127.0.0.1. oslo.messaging and Celery verify `localhost` by that \
                 address, so they cannot connect.",
                certificate.display()
            ));
        }
        let mut former = installation.former_names.iter();
        if let Some(name) = former.find(|name| is_unnamed(name)) {
            notes.push(format!(
                "{} does not name the removed {name}, and so locks out the clients that list \
                 {name} first. Change their settings before you copy it, and then run again with \
                 --forget {name}.",
                certificate.display()
            ));
        }
        let chain = certificates_as_text(&certificate).ok_or_else(|| unreadable(&certificate))?;
        let key = read_text(&key)?.ok_or_else(|| format!("{} is missing", key.display()))?;
        folder.put(&host.file(KEY_FILE), &key, Access::Private)?;
        folder.put(&host.file(CERTIFICATE_FILE), &chain, Access::Private)?;
    }
    let ca = certificates_as_text(&own.ca).ok_or_else(|| unreadable(&own.ca))?;
    if folder.read(CA_FILE)?.is_some_and(|current| current != ca) {
        let path = folder.path(CA_FILE);
        notes.push(format!(
            "{} has changed. Add it to the clients' CA file before you copy the certificates.",
            path.display()
        ));
    }
    folder.put(CA_FILE, &ca, Access::Public)?;
    Ok(ca)
}

/// Verifies the chain as a client that connects to `name`.
fn verify(credentials: &Credentials, name: &Host) -> Result<(), String> {
    let identity = credentials.identity().ok_or("it has no key")?;
    let (leaf, issuers) = identity.cert.split_first().ok_or("it is empty")?;
    let name = ServerName::try_from(name.as_str()).map_err(|error| error.to_string())?;
    let verifier = credentials.verifier();
    let Err(error) = verifier.verify_server_cert(leaf, issuers, &name, &[], UnixTime::now()) else {
        return Ok(());
    };
    let error = std::io::Error::other(error);
    Err(leveret_tls::rejection(&error).map_or_else(|| error.to_string(), |why| format!("it {why}")))
}
