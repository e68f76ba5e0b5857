//! The next commands, which a run prints.

use std::path::Path;

use crate::clients::{CLIENT_CA_FILE, Login};
use crate::installation::Installation;
use crate::name::Host;
use crate::templates::VHOST_BYTES;

/// The commands that bring the `changed` files of `dir` into effect.
pub(crate) fn steps(
    dir: &Path,
    before: &Installation,
    after: &Installation,
    services: &[Login],
    changed: &[String],
) -> String {
    let dir = shell_word(&dir.to_string_lossy());
    let has_changed = |prefix: &str| changed.iter().any(|name| name.starts_with(prefix));
    let mut text = if changed.is_empty() {
        format!("{dir} is up to date.\n")
    } else {
        format!("Wrote {dir}. It has the cluster's secrets: keep it private, and back it up.\n")
    };
    let step = |title: &str, is_meant: &dyn Fn(&Host) -> bool, command: &str| {
        let hosts = after.hosts.iter().filter(|host| is_meant(host));
        let hosts = Vec::from_iter(hosts.map(Host::as_str)).join(" ");
        if hosts.is_empty() {
            return String::new();
        }
        format!("\n{title}:\n\nfor host in {hosts}; do {command}; done\n")
    };
    text += &step(
        "Copy the folders to the hosts, which need Leveret's package",
        &|host| has_changed(&host.file("")),
        &format!(
            "tar -C {dir}/hosts/$host --owner=leveret --group=leveret -cf - . \
             | ssh root@$host tar -C /etc/leveret -xf -"
        ),
    );
    text += &step(
        "Start the new nodes",
        &|host| !before.hosts.contains(host),
        "ssh root@$host systemctl restart --no-block leveret",
    );
    // A dead member would hold up the restarts, so it leaves first.
    text += &removal_step(&dir, before, after);
    text += &step(
        "If the cluster already runs, restart its nodes one by one, so that they trust the proxies",
        &|host| before.hosts.contains(host) && before.proxies != after.proxies,
        // Fewer than three nodes never have one to spare.
        if after.hosts.len() < 3 {
            "ssh root@$host systemctl restart leveret || break"
        } else {
            "ssh root@$host 'leveret ctl await_online_quorum_plus_one && systemctl restart leveret' \
             || break"
        },
    );
    text += &service_step(&dir, after, services);
    text.push('\n');
    if has_changed("haproxy.cfg") && !after.proxies.is_empty() {
        text += &format!(
            "Copy {dir}/haproxy.cfg to /etc/haproxy, and restart HAProxy. Its clients reconnect.\n"
        );
    }
    if has_changed("prometheus/") {
        text += &format!("Copy {dir}/prometheus/* to /etc/prometheus, and reload Prometheus.\n");
    }
    if let Some(host) = after.hosts.first() {
        text += &format!(
            "The web page is https://{}:15671, for `admin` with the password in \
             {dir}/admin-password.\n",
            host.bracketed()
        );
    }
    text + &format!("Copy {dir}/ca.pem to {CLIENT_CA_FILE} on the clients' hosts.\n")
}

/// What to do about the removed hosts and proxies.
fn removal_step(dir: &str, before: &Installation, after: &Installation) -> String {
    let mut text = String::new();
    for host in before
        .hosts
        .iter()
        .filter(|host| !after.hosts.contains(host))
    {
        let node = shell_word(&format!("leveret@{}", host.bracketed()));
        text += &format!(
            "\nIf {host} is a member, run this on another node:\n\n\
             leveret ctl forget_cluster_node {node}\n\n\
             {host} keeps its copy of the secrets: the cookie, the passwords of `admin` and `app`, \
             and a certificate's key. Once it has left, erase its /etc/leveret and \
             /var/lib/leveret. If you cannot, rotate the cookie, change both passwords and move to \
             another CA: see /usr/share/doc/leveret/operate/production.md.\n"
        );
    }
    for name in &after.former_names {
        if after.own_files.is_none() && !before.former_names.contains(name) {
            text += &format!(
                "\nThe certificates still name {name}, so that clients that list it keep reaching \
                 the others. Once none does, run `leveret init --dir {dir} --forget {name}`.\n"
            );
        }
    }
    text
}

/// The commands that create the services. `add_user` refuses a user that exists, so a repeated
/// command brings back no revoked password or permission.
fn service_step(dir: &str, installation: &Installation, services: &[Login]) -> String {
    let Some(host) = installation.hosts.first().filter(|_| !services.is_empty()) else {
        return String::new();
    };
    // The standalone node that the package has started must not get the user.
    let majority = installation.hosts.len() / 2 + 1;
    let names = Vec::from_iter(services.iter().map(|login| login.user.as_str())).join(" ");
    format!(
        "\nOnce the cluster runs, give each service its user and its virtual host:\n\n\
         for name in {names}; do ssh root@{host} \"leveret ctl await_online_nodes {majority} \
         && leveret ctl add_user $name && leveret ctl add_vhost $name \
         && leveret ctl set_permissions -p $name $name '.*' '.*' '.*' \
         && leveret ctl set_vhost_limits -p $name '{{\\\"max-bytes\\\": {VHOST_BYTES}}}'\" \
         <{dir}/$name-password; done\n"
    )
}

/// Quotes `text` for a POSIX shell if it needs that.
pub(crate) fn shell_word(text: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./@".contains(&byte);
    if text.bytes().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// A note if the cluster is too small to survive a failure.
pub(crate) fn size_note(installation: &Installation) -> Option<String> {
    let count = installation.hosts.len();
    (count < 3).then(|| {
        format!("a cluster of {count} stops when one node fails. Three hosts survive a failure.")
    })
}
