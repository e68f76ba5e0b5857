//! `leveret init`: generates the files of an installation in one folder.
//!
//! The command line and the record of the previous run give an `Installation`. Its files are
//! planned in memory, and `Folder` writes them together.
//!
//! Invariants:
//! - A run that fails changes nothing, and the next run completes one that was killed.
//! - A secret is generated once, and only that run may print it.
//! - An edited file is replaced only with `--force`.
//! - Every name is validated before it enters a path, a generated file or a printed command.
//!
//! The crate connects to no host, and no node uses it.

#![forbid(unsafe_code)]

mod backups;
mod certificates;
mod clients;
mod folder;
mod installation;
mod name;
mod report;
mod templates;

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use leveret_ctl::options::{flag, option};

use crate::clients::Login;
use crate::folder::{Access, Folder};
use crate::installation::{Installation, OwnFiles, Proxy};
use crate::name::{Host, Service};

/// The folder that `--dir` names by default.
const DEFAULT_DIR: &str = "leveret-init";
const COOKIE_FILE: &str = "cookie";
const ADMIN_PASSWORD_FILE: &str = "admin-password";
const APP_PASSWORD_FILE: &str = "app-password";

/// The definition of `leveret init`.
pub fn command() -> Command {
    let path = |name, value, help| option(name, value, help).value_parser(value_parser!(PathBuf));
    Command::new("init")
        .about("Writes the files of a production cluster; run it again to add a host or to renew certificates")
        .after_help(
            "Examples:
  leveret init mq1.example mq2.example mq3.example --proxy lb.example
  leveret init 10.0.0.11 10.0.0.12 10.0.0.13 --proxy lb.example=10.0.0.10
  leveret init mq1 mq2 mq3 --cert 'pki/{host}.pem' --key 'pki/{host}.key' --ca pki/ca.pem
  leveret init mq4.example
  leveret init --service nova --service billing
  leveret init --renew",
        )
        .arg(
            Arg::new("hosts")
                .value_name("HOST")
                .num_args(0..)
                .value_parser(Host::parse)
                .help("The name or address at which nodes and clients reach a host. The hosts of earlier runs stay"),
        )
        .arg(
            option("proxy", "NAME[=ADDRESS,...]", "The name that clients dial for HAProxy, and the addresses or networks from which it connects [default: those of NAME]; may be repeated")
                .action(ArgAction::Append)
                .value_parser(Proxy::parse),
        )
        .arg(
            option("service", "NAME", "Prints the commands that give a service its own user and virtual host, and its settings; may be repeated")
                .action(ArgAction::Append)
                .value_parser(Service::parse),
        )
        .arg(path("dir", "DIR", "The folder to write").default_value(DEFAULT_DIR))
        .arg(path("cert", "FILE", "Your own certificate, instead of one from a new CA. {host} in the path stands for each host").requires("ca"))
        .arg(path("key", "FILE", "Its unencrypted key, also with {host} [default: in the certificate's file]").requires("cert"))
        .arg(path("ca", "FILE", "The CA that clients verify it with").requires("cert"))
        .arg(flag("renew", "Issues new certificates, or reads your own again"))
        .arg(
            option("remove", "NAME", "Removes a host or a proxy from the files; may be repeated")
                .action(ArgAction::Append)
                .value_parser(Host::parse),
        )
        .arg(
            option("forget", "NAME", "Takes a removed name out of the certificates, once no client lists it; may be repeated")
                .action(ArgAction::Append)
                .value_parser(Host::parse),
        )
        .arg(flag("force", "Replaces the generated files that you have edited. The cookie, the passwords and the CA stay"))
}

/// Runs `leveret init`.
///
/// # Errors
/// Returns the reason why the installation was not written.
pub fn run(matches: &ArgMatches) -> Result<ExitCode, String> {
    let path = |name| matches.get_one::<PathBuf>(name).cloned();
    let hosts = |name| Vec::from_iter(matches.get_many::<Host>(name).unwrap_or_default().cloned());
    let proxies = Vec::from_iter(
        matches
            .get_many::<Proxy>("proxy")
            .unwrap_or_default()
            .cloned(),
    );
    let dir = path("dir").unwrap_or_default();

    let mut folder = Folder::open(&dir, matches.get_flag("force"))?;
    let before = folder.installation().clone();
    let mut after = before.clone();
    after.remove(&hosts("remove"))?;
    after.forget(&hosts("forget"))?;
    after.add(&hosts("hosts"), &proxies)?;
    if let Some((certificate, ca)) = path("cert").zip(path("ca")) {
        after.own_files = Some(OwnFiles::new(&certificate, path("key").as_deref(), &ca)?);
    }

    let renews = matches.get_flag("renew") || matches.contains_id("cert");
    let mut notes = certificates::plan(&mut folder, &before, &after, renews)?;
    let app = plan_files(&mut folder, &before, &after)?;
    let services = plan_services(&mut folder, matches)?;
    let outcome = folder.commit(&after)?;
    notes.extend(outcome.notes);
    let mut text = report::steps(&dir, &before, &after, &services, &outcome.changed);
    let logins = if services.is_empty() {
        vec![app]
    } else {
        services
    };
    for login in &logins {
        text += &clients::settings(&dir, &after, login);
    }
    // The files are written, so a closed pipe must not change the exit code.
    let _ = std::io::stdout().write_all(text.as_bytes());
    for note in notes.iter().chain(&report::size_note(&after)) {
        let _ = writeln!(std::io::stderr(), "Note: {note}");
    }
    Ok(ExitCode::SUCCESS)
}

/// Plans all files but the certificates. Returns the login of the applications' user.
fn plan_files(
    folder: &mut Folder,
    before: &Installation,
    after: &Installation,
) -> Result<Login, String> {
    let cookie = random_secret(folder, COOKIE_FILE)?;
    let admin_password = random_secret(folder, ADMIN_PASSWORD_FILE)?;
    let (app, app_password) = plan_login(folder, "app", "/")?;
    for host in &after.hosts {
        let configuration = templates::node(after, host);
        folder.put(&host.file("leveret.conf"), &configuration, Access::Private)?;
        for (name, secret) in [
            (COOKIE_FILE, &cookie),
            (ADMIN_PASSWORD_FILE, &admin_password),
            (APP_PASSWORD_FILE, &app_password),
        ] {
            folder.put(&host.file(name), &format!("{secret}\n"), Access::Private)?;
        }
    }
    for host in &before.hosts {
        if !after.hosts.contains(host) {
            folder.remove_below(&host.file(""))?;
        }
    }
    for (name, text) in [
        ("haproxy.cfg", templates::haproxy(after).as_str()),
        (
            "prometheus/prometheus.yml",
            templates::prometheus(after).as_str(),
        ),
        ("prometheus/leveret-alerts.yml", templates::ALERTS),
    ] {
        folder.put(name, text, Access::Public)?;
    }
    Ok(app)
}

/// Plans the password of each service that the command line names.
fn plan_services(folder: &mut Folder, matches: &ArgMatches) -> Result<Vec<Login>, String> {
    let mut logins = Vec::<Login>::new();
    for service in matches.get_many::<Service>("service").unwrap_or_default() {
        let name = service.as_str();
        if logins.iter().any(|login| login.user == name) {
            return Err(format!("the service {name} is named twice"));
        }
        logins.push(plan_login(folder, name, name)?.0);
    }
    Ok(logins)
}

/// Plans a user's password file. Also returns the password in it.
fn plan_login(folder: &mut Folder, user: &str, vhost: &str) -> Result<(Login, String), String> {
    let mut login = Login {
        user: user.to_owned(),
        vhost: vhost.to_owned(),
        new_password: None,
    };
    let is_new = folder.read(&login.file())?.is_none();
    let password = random_secret(folder, &login.file())?;
    login.new_password = is_new.then(|| password.clone());
    Ok((login, password))
}

/// The one line of the file `name`, which a first run fills with 192 random bits.
fn random_secret(folder: &mut Folder, name: &str) -> Result<String, String> {
    let text = folder.secret(name, || {
        let mut bytes = [0; 24];
        leveret_host::random::fill(&mut bytes)
            .map_err(|error| format!("no randomness: {error}"))?;
        Ok(folder::hex(&bytes) + "\n")
    })?;
    let line = text.trim_end_matches(['\r', '\n']);
    if line.trim().is_empty() || line.contains(char::is_control) {
        let path = folder.path(name);
        return Err(format!("{} must have one line of text", path.display()));
    }
    Ok(line.to_owned())
}
