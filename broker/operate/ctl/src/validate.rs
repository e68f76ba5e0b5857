//! Argument checks that need no node. Failures use RabbitMQ's wording and exit codes.

use std::path::Path;

use crate::columns::selected_columns;
use crate::commands::describe;
use crate::protocol::{Failure, Request, exit};
use crate::thresholds;

/// Values of `--unit` for `status` and `memory_breakdown`.
const UNITS: &[&str] = &["bytes", "kb", "mb", "gb", "tb"];
/// Values of `--unit` for `check_certificate_expiration`.
const PERIODS: &[&str] = &["days", "weeks", "months", "years"];

fn usage_error(what: impl Into<String>) -> Result<(), Failure> {
    Err(Failure::plain(exit::USAGE, what))
}

fn bad_argument(what: &str) -> Result<(), Failure> {
    let text = format!("Bad argument: {what}");
    Err(Failure::plain(exit::DATA_ERROR, text))
}

fn check_unit(request: &Request, units: &[&str]) -> Result<(), Failure> {
    match request.option("unit") {
        Some(unit) if !units.contains(&&*unit.to_lowercase()) => usage_error(format!(
            "\"unit '{unit}' is not supported. Please use one of: {}\"",
            units.join(", ")
        )),
        _ => Ok(()),
    }
}

/// Validates a command's arguments.
///
/// # Errors
/// Returns the problem. The caller appends the usage text.
pub fn check(request: &Request) -> Result<(), Failure> {
    if let Err(unknown) = selected_columns(request) {
        let unknown = unknown.join(",");
        return usage_error(format!("Info key(s) {unknown} are not supported"));
    }
    if let Some(Err(failure)) = thresholds::read(request) {
        return Err(failure);
    }
    (describe(&request.verb).validator)(request)
}

pub(crate) fn pid_or_file(request: &Request) -> Result<(), Failure> {
    match (request.arg(0), request.option("pid")) {
        (None, None) => usage_error("\"No pid or pidfile specified\""),
        (Some(_), Some(_)) => usage_error("\"Cannot specify both pid and pidfile\""),
        _ => Ok(()),
    }
}

/// Refuses a word that is no path, so that `stop help` and `stop app` do not stop the node.
pub(crate) fn pid_file(request: &Request) -> Result<(), Failure> {
    match request.arg(0) {
        Some(word) if !word.contains(['/', '.']) && !std::path::Path::new(word).exists() => {
            bad_argument(&format!(
                "{word:?} is no pid file. The node was not stopped"
            ))
        }
        _ => Ok(()),
    }
}

pub(crate) fn port(request: &Request) -> Result<(), Failure> {
    match request.arg(0).map(str::parse::<u16>) {
        Some(Ok(1..)) => Ok(()),
        _ => bad_argument("Argument must be a positive integer"),
    }
}

pub(crate) fn position(request: &Request) -> Result<(), Failure> {
    match request.arg(1).map(str::parse::<u64>) {
        Some(Ok(1..)) => Ok(()),
        _ => usage_error("\"position value must be a positive integer\""),
    }
}

pub(crate) fn call_id(request: &Request) -> Result<(), Failure> {
    let word = request.arg(0).unwrap_or_default();
    let command = match word {
        "on" | "start" | "enable" => "calls_on",
        "off" | "stop" | "disable" => "calls_off",
        _ => return Ok(()),
    };
    usage_error(format!(
        "'{word}' is not a message id or request id. To switch the view of calls, run `leveret \
         {command} -p VHOST`."
    ))
}

pub(crate) fn byte_unit(request: &Request) -> Result<(), Failure> {
    check_unit(request, UNITS)
}

pub(crate) fn period_unit(request: &Request) -> Result<(), Failure> {
    check_unit(request, PERIODS)
}

pub(crate) fn strategy(request: &Request) -> Result<(), Failure> {
    match request.arg(1) {
        Some("all" | "even") | None => Ok(()),
        Some(strategy) => usage_error(format!("\"strategy '{strategy}' is not recognised.\"")),
    }
}

pub(crate) fn cipher_format(request: &Request) -> Result<(), Failure> {
    match request.option("format").map(str::to_lowercase).as_deref() {
        Some("openssl" | "erlang" | "map") | None => Ok(()),
        Some(_) => bad_argument("Format should be either openssl, erlang or map"),
    }
}

pub(crate) fn address_family(request: &Request) -> Result<(), Failure> {
    match request.option("address-family") {
        Some(family) if !matches!(&*family.to_lowercase(), "ipv4" | "ipv6") => bad_argument(
            &format!("unsupported IP address family {family}. Valid values are: ipv4, ipv6"),
        ),
        _ => Ok(()),
    }
}

pub(crate) fn output_folder(request: &Request) -> Result<(), Failure> {
    let folder = request.arg(0).and_then(|path| Path::new(path).parent());
    match folder.filter(|folder| !folder.as_os_str().is_empty() && !folder.is_dir()) {
        Some(folder) => bad_argument(&format!("Directory {} does not exist", folder.display())),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn code(line: &str) -> Option<u8> {
        let mut request = Request::default();
        let mut words = line.split(' ').map(str::to_owned).peekable();
        request.verb = words.next().unwrap_or_default();
        while let Some(word) = words.next() {
            match word.strip_prefix("--") {
                Some(name) => {
                    let value = words.next().unwrap_or_default();
                    request.options.insert(name.to_owned(), value);
                }
                None => request.args.push(word),
            }
        }
        check(&request).err().map(|failure| failure.code)
    }

    #[test]
    fn invalid_arguments_get_rabbitmq_exit_codes() {
        for (line, expected) in [
            ("status --unit MB", None),
            ("status --unit stone", Some(64)),
            ("memory_breakdown --unit days", Some(64)),
            ("check_certificate_expiration --unit days", None),
            ("check_certificate_expiration --unit mb", Some(64)),
            ("grow n@h all", None),
            ("grow n@h none", Some(64)),
            ("cipher_suites --format json", Some(65)),
            ("resolve_hostname h --address-family IPv6", None),
            ("resolve_hostname h --address-family x25", Some(65)),
            ("export_definitions /no/such/folder/file", Some(65)),
            ("export_definitions file", None),
            ("export_definitions -", None),
            ("check_port_listener 0", Some(65)),
            ("peek q 0", Some(64)),
            ("list_queues nothing", Some(64)),
        ] {
            assert_eq!(code(line), expected, "{line}");
        }
    }
}
