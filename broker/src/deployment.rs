//! Finds out which program started this process, so that the advice has commands that work here.

#![allow(clippy::disallowed_methods, reason = "only in a real process")]

use std::os::unix::process::parent_id;
use std::path::Path;

use leveret_ctl::local_cluster::DIR_VARIABLE;
use leveret_doctor::{Deployment, Launcher};

/// `data_dir` is `None` if the commands run on another host.
pub(crate) fn detect(data_dir: Option<&Path>) -> Deployment {
    let mut deployment = Deployment::default();
    // The real process's facts would change a seed's trace.
    if leveret_host::is_simulated() {
        return deployment;
    }
    deployment.launcher = launcher();
    let absolute = data_dir.and_then(|dir| std::path::absolute(dir).ok());
    deployment.data_dir = absolute.and_then(|dir| dir.into_os_string().into_string().ok());
    // A local cluster often runs from a build that is not installed.
    if data_dir.is_some() && matches!(deployment.launcher, Launcher::LocalCluster(_)) {
        deployment.program = program_outside_path();
    }
    deployment
}

/// Whether a container engine or Kubernetes has started this process.
pub(crate) fn is_in_container() -> bool {
    let launcher = detect(None).launcher;
    matches!(launcher, Launcher::Container { .. } | Launcher::Kubernetes)
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn launcher() -> Launcher {
    if let Some(dir) = variable(DIR_VARIABLE) {
        return Launcher::LocalCluster(dir);
    }
    // Every process below a service inherits its variables, such as a shell in a terminal.
    let is_service = match variable("SYSTEMD_EXEC_PID") {
        Some(pid) => pid == std::process::id().to_string(),
        None => variable("INVOCATION_ID")
            .or_else(|| variable("NOTIFY_SOCKET"))
            .is_some(),
    };
    if is_service && std::process::id() != 1 {
        return unit(&leveret_host::control_groups().unwrap_or_default());
    }
    // A container restarts only its first process, which may be an init such as tini.
    if std::process::id() == 1 || parent_id() == 1 {
        if variable("KUBERNETES_SERVICE_HOST").is_some() {
            return Launcher::Kubernetes;
        }
        let is_podman = Path::new("/run/.containerenv").exists()
            || variable("container").is_some_and(|engine| engine == "podman");
        if is_podman || std::process::id() == 1 || Path::new("/.dockerenv").exists() {
            let engine = if is_podman { "podman" } else { "docker" };
            let name = variable("KOLLA_SERVICE_NAME");
            return Launcher::Container { engine, name };
        }
    }
    let program = std::env::args_os().next().unwrap_or_default();
    if Path::new(&program).ends_with("rabbitmq-server") {
        Launcher::RabbitmqServer
    } else {
        Launcher::Unknown
    }
}

/// The unit that the text of `/proc/self/cgroup` names, or else that of the packages.
fn unit(cgroups: &str) -> Launcher {
    let names = cgroups.lines().filter_map(|line| line.rsplit('/').next());
    let mut units = names.filter_map(|name| name.strip_suffix(".service"));
    Launcher::Systemd {
        unit: units.next_back().unwrap_or("leveret").to_owned(),
        is_of_user: cgroups.contains("/user@"),
    }
}

/// The path of this program, unless a shell finds it under the name `leveret`.
fn program_outside_path() -> Option<String> {
    let own = std::env::current_exe()
        .ok()?
        .into_os_string()
        .into_string()
        .ok()?;
    // Linux adds this suffix once a new build has replaced the file.
    let own = own.strip_suffix(" (deleted)").unwrap_or(&own);
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found =
        std::env::split_paths(&path).find_map(|dir| dir.join("leveret").canonicalize().ok());
    (found.as_deref() != Some(Path::new(own))).then(|| own.to_owned())
}
