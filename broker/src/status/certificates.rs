//! The certificate files of this node, and when they expire.

#![allow(clippy::disallowed_methods, reason = "the operator's files")]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use leveret_config::TlsConfig;
use leveret_node::{Node, port_between_nodes};
use leveret_tls::{ca_file_expiry, chain_file_expiry};

/// The certificate files of a TLS listener.
pub struct TlsFiles {
    /// The listener's port.
    pub port: u16,
    /// The node's certificate.
    pub certificate: PathBuf,
    /// The CA bundle that verifies client certificates.
    pub authorities: Option<PathBuf>,
}

/// The certificate files of all TLS listeners, including the inter-node listener.
pub fn tls_files(node: &Node) -> Vec<TlsFiles> {
    let config = node.config();
    let of = |port: u16, tls: &TlsConfig| {
        let each = tls.by_certificate().into_iter();
        each.filter_map(move |tls| {
            Some(TlsFiles {
                port,
                certificate: tls.cert_file?,
                authorities: tls.ca_file,
            })
        })
    };
    let amqp = node
        .admin()
        .addresses()
        .listeners()
        .into_iter()
        .filter(|(_, tls)| *tls);
    let mut all: Vec<_> = amqp
        .flat_map(|(address, _)| of(address.port(), &config.tls))
        .collect();
    for (protocol, at) in crate::listeners::optional::addresses(node)
        .into_iter()
        .filter(|listener| listener.1.tls)
    {
        let listener = config.listener(protocol);
        all.extend(
            listener
                .into_iter()
                .flat_map(|own| of(at.address.port(), &own.tls)),
        );
    }
    let http = [&config.management, &config.prometheus];
    all.extend(
        http.into_iter()
            .filter_map(|http| Some(of(http.tls_port?, &http.effective_tls(&config.tls))))
            .flatten(),
    );
    // Inter-node connections outlive their certificate, so its expiry goes unnoticed until one
    // breaks.
    let inter_node = &config.cluster.tls;
    all.extend(inter_node.cert_file.clone().map(|certificate| TlsFiles {
        port: port_between_nodes(&config, node.name()),
        certificate,
        authorities: inter_node.ca_file.clone(),
    }));
    all
}

/// The port, path and expiry in Unix milliseconds of each certificate file and CA file. The port
/// is 0 for the files of outgoing connections. The expiry is `None` if the file is unreadable.
pub fn certificate_ends(node: &Node) -> Vec<(u16, String, Option<u64>)> {
    let mut ends = BTreeMap::new();
    let in_use = leveret_tls::status().expiries;
    let listeners = tls_files(node);
    for files in &listeners {
        let end = chain_file_expiry(&files.certificate);
        ends.insert((files.port, files.certificate.clone()), end);
    }
    for (path, end) in in_use {
        let uses = |files: &&TlsFiles| {
            files.certificate == path || files.authorities.as_ref() == Some(&path)
        };
        let mut ports: Vec<u16> = listeners
            .iter()
            .filter(uses)
            .map(|files| files.port)
            .collect();
        if ports.is_empty() {
            ports.push(0);
        }
        for port in ports {
            // After a refused reload, the certificate in use may expire before the one on disk.
            let earliest = ends.entry((port, path.clone())).or_insert(Some(end));
            *earliest = Some(end).min(*earliest);
        }
    }
    // A link reads its files at each connect, and its status reports an unreadable one.
    let mut of_links = BTreeMap::new();
    let mut add = |path: Option<PathBuf>, expiry: fn(&Path) -> Option<i64>| {
        if let Some(path) = path.filter(|path| path.is_file()) {
            of_links
                .entry((0, path))
                .or_insert_with_key(|(_, path)| expiry(path));
        }
    };
    for tls in leveret_node::link_tls::options(node.base()) {
        add(tls.cert_file, chain_file_expiry);
        add(tls.ca_file, ca_file_expiry);
    }
    for (key, end) in of_links.into_iter().filter(|(_, end)| end.is_some()) {
        ends.entry(key).or_insert(end);
    }
    let row = |((port, path), end): ((u16, PathBuf), Option<i64>)| {
        let end_ms = end.and_then(|s| u64::try_from(s).ok()).map(|s| s * 1000);
        (port, path.display().to_string(), end_ms)
    };
    ends.into_iter().map(row).collect()
}
