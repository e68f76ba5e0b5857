//! The bullets of the upgrade checklist about the running cluster: its version, queues, users and
//! links.

use std::net::IpAddr;

use leveret_client::amqp::uri::Uri;
use leveret_cluster::version::{OLDEST_SERVED, Version};
use leveret_config::{Config, TlsLimits};
use leveret_node::link_tls;
use leveret_topology::{AccessChange, Topology};
use serde_json::Value;

use super::running::Running;
use super::{Report, Section};

pub(super) fn check(running: &Running<'_>, version: Result<Version, String>, report: &mut Report) {
    let (status, version) = match (running.ask(&["cluster_status"]), version) {
        (Ok(status), Ok(version)) => (status, version),
        (Err(error), _) | (_, Err(error)) => {
            return report.add(Section::Failed, [format!("The cluster: {error}")]);
        }
    };
    report.add(Section::BeforeRestart, obstacles(&status, version));
    let blocked = blocked_shovels(running);
    report.add_checked(Section::BeforeFinalize, "The shovels", blocked);
    let stuck = stuck_letters(running);
    report.add_checked(Section::BeforeRestart, "The dead letters", stuck);
    match running.topology(version) {
        Ok(topology) => {
            check_access(&topology, version, report);
            check_links(&topology, running.0, report);
        }
        Err(error) => report.add(Section::Failed, [format!("The users and links: {error}")]),
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// What rules out an upgrade of one node at a time.
fn obstacles(status: &Value, version: Version) -> Vec<String> {
    let names = |field: &str| status[field].as_array().cloned().unwrap_or_default();
    let running = names("running_nodes");
    let mut absent = names("disk_nodes");
    absent.retain(|name| !running.contains(name));
    let mut lines = Vec::from_iter(absent.iter().map(|name| {
        let name = text(name);
        format!("The node {name} does not run. Start or remove it, so that another one can stop.")
    }));
    if version < OLDEST_SERVED {
        lines.push(format!(
            "The data are at version {version}, and a rolling upgrade needs {OLDEST_SERVED}. \
             Finalize with 0.7.0 first, or stop all nodes and copy their data directories. At this \
             version, the users' own routes are not checked, and the changelog has further \
             checklists for you."
        ));
    }
    lines
}

fn stuck_letters(running: &Running<'_>) -> Result<Vec<String>, String> {
    let mut lines = Vec::new();
    for vhost in running.list(&["list_vhosts", "name"])? {
        let vhost = text(&vhost["name"]);
        let switch = format!("--vhost={vhost}");
        for queue in running.list(&["list_queues", &switch, "name", "messages_dlx"])? {
            let name = text(&queue["name"]);
            // The due messages of a delayed exchange have always stayed.
            if let Some(count @ 1..) = queue["messages_dlx"].as_u64()
                && !name.starts_with("amq.delayed.")
            {
                lines.push(format!(
                    "The queue '{name}' in vhost '{vhost}' has stuck dead letters ({count}), which \
                     will stay until you remove them. Bind a queue for them, or set \
                     `dead-letter-strategy: at-most-once`."
                ));
            }
        }
    }
    Ok(lines)
}

fn blocked_shovels(running: &Running<'_>) -> Result<Vec<String>, String> {
    let mut shovels = running.list(&["shovel_status"])?;
    shovels.retain(|shovel| shovel["state"] == "blocked");
    let lines = shovels.iter().map(|shovel| {
        format!(
            "The shovel '{}' in vhost '{}' keeps messages at its source, whose TTL and length limit \
             will apply to them. Add the missing bindings, or raise those limits. Its status says: {}",
            text(&shovel["name"]),
            text(&shovel["vhost"]),
            text(&shovel["termination_reason"])
        )
    });
    Ok(lines.collect())
}

fn check_access(topology: &Topology, version: Version, report: &mut Report) {
    let line = |change: AccessChange| {
        let AccessChange {
            vhost,
            kind,
            name,
            effect,
        } = change;
        format!("The {kind} '{name}' in vhost '{vhost}': {effect}")
    };
    for vhost in topology.vhosts() {
        if version < OLDEST_SERVED {
            let changes = topology.access_changes(vhost);
            report.add(Section::BeforeRestart, changes.into_iter().map(line));
        }
        let changes = topology.route_changes(vhost);
        report.add(Section::BeforeFinalize, changes.into_iter().map(line));
    }
    if version < OLDEST_SERVED {
        let links = link_tls::newly_verified(topology, version);
        let lines = links.iter().map(|link| {
            format!(
                "The {} '{}' in vhost '{}' will verify its server, and fail if it cannot. Give it a \
                 cacertfile for a private CA, or verify=verify_none without set_by=upgrade.",
                link.component, link.name, link.vhost
            )
        });
        report.add(Section::BeforeRestart, lines);
    }
}

fn check_links(topology: &Topology, config: &Config, report: &mut Report) {
    for mut link in link_tls::links(topology) {
        let subject = format!(
            "The {} '{}' in vhost '{}'",
            link.component, link.name, link.vhost
        );
        let uris = link_tls::uris(&mut link.value).filter_map(|uri| Uri::parse(uri).ok());
        let uris = Vec::from_iter(uris);
        report.add(Section::BeforeRestart, tls_changes(&subject, &uris));
        let line = uris.iter().any(has_local_rights).then(|| {
            format!(
                "{subject} connects as the broker or as a local client. If it is from before 0.7.0, \
                 and no administrator has set it, have its user set it again."
            )
        });
        report.add(Section::AnyTime, line);
    }
    for (name, term) in &config.shovels.static_terms {
        let subject = format!("The static shovel '{name}'");
        let lines = match crate::shovels::configured::parse(name, term) {
            Ok(shovel) => tls_changes(&subject, &[shovel.src_uris, shovel.dest_uris].concat()),
            Err(reason) => vec![format!("{subject} will not run: {reason}")],
        };
        report.add(Section::BeforeRestart, lines);
    }
}

fn tls_changes(subject: &str, uris: &[Uri]) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(name) = uris.iter().find_map(|uri| uri.unmet_tls_parameter.as_ref()) {
        lines.push(format!(
            "{subject} will stop connecting, because it has `{name}` in an amqp:// URI. Use \
             amqps://, or remove the parameter."
        ));
    }
    let mut options = uris.iter().filter_map(|uri| uri.tls.as_ref());
    if options.any(|tls| tls.crl_check.is_some() || tls.limits != TlsLimits::default()) {
        lines.push(format!(
            "{subject} will obey `depth`, `versions`, `ciphers` and `crl_check` in its URI. Check \
             that its server meets them."
        ));
    }
    lines
}

fn has_local_rights(uri: &Uri) -> bool {
    let Some(host) = &uri.host else {
        return uri.user.is_none();
    };
    let is_loopback = host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    uri.allows_loopback && (is_loopback || host.eq_ignore_ascii_case("localhost"))
}
