//! The client's entry point: parses the command line, sends the request and prints the reply.

use std::process::ExitCode;
use std::time::Duration;

use leveret_config::Config;
use leveret_topology::Compatibility;

use leveret_topology::{HashingAlgorithm, PasswordHash};
use serde_json::json;

use crate::args::{Invocation, parse};
use crate::commands::{Property, describe, is_check};
pub use crate::console::Console;
use crate::console::{print, printable};
use crate::files::{read_definitions, read_password};
use crate::format::Format;
use crate::protocol::{Answer, Failure, Reply, Request, VERSION, exit};
use crate::reply::show;
use crate::timeouts::{await_startup, poll_until_ready, timeout};
use crate::tools::Tool;
use crate::transport::broker_url::BrokerUrl;
use crate::transport::{NoReply, Target, node_of_environment, send};
use crate::usage::{CommandLine, check, general_help, help, tip, unknown, usage_error, verb_help};
use crate::{dry_run, eval, explain, offline, suggest, validate};

/// Switches that are never sent to the node, because they hold credentials or say where to find
/// them.
const CLIENT_ONLY_SWITCHES: &[&str] = &[
    "uri",
    "username",
    "password-file",
    "cacert",
    "erlang-cookie",
];

/// Runs a tool on the process's standard streams. `words` excludes the program name.
pub fn main(tool: Tool, words: Vec<String>) -> ExitCode {
    let mut console = Console {
        out: &mut std::io::stdout(),
        err: &mut std::io::stderr(),
        input: &mut std::io::stdin(),
    };
    ExitCode::from(run(tool, words, &mut console))
}

/// Runs a command and returns its exit code.
pub fn run(tool: Tool, words: Vec<String>, console: &mut Console<'_>) -> u8 {
    let is_secret =
        |word: &String| word.starts_with("--uri") || word.starts_with("--erlang-cookie");
    let given = if words.iter().any(is_secret) {
        String::new()
    } else {
        words.join(" ")
    };
    let mut invocation = parse(tool, words);
    let result = if eval::rewrite(tool, &mut invocation) {
        let mut quiet = Console {
            out: &mut std::io::sink(),
            err: &mut *console.err,
            input: &mut *console.input,
        };
        let checked = execute(tool, &invocation, "", &mut quiet);
        eval::term(checked).and_then(|term| print(console, term))
    } else {
        execute(tool, &invocation, &given, console)
    };
    match result {
        Ok(()) => exit::OK,
        Err(failure) => {
            // If standard error is closed, the exit code still reports the failure.
            let _ = writeln!(console.err, "{}", printable(&failure.text));
            failure.code
        }
    }
}

fn execute(
    tool: Tool,
    invocation: &Invocation,
    given: &str,
    console: &mut Console<'_>,
) -> Result<(), Failure> {
    if invocation.name.is_none() && invocation.has("version") {
        return print(console, &format!("{}\n", version(tool)));
    }
    let Some(name) = invocation.name.as_deref() else {
        if invocation.has("help") {
            return print(console, &format!("{}\n", general_help(tool)));
        }
        return Err(Failure::plain(exit::USAGE, general_help(tool)));
    };
    let Some(verb) = invocation.verb else {
        return Err(unknown(tool, name, invocation));
    };
    if invocation.has("help") {
        return print(console, &verb_help(tool, verb));
    }
    let line = CommandLine { tool, verb, given };
    let format = check(invocation, &line)?;
    match verb.name {
        "help" => return help(tool, invocation, console),
        "version" if format == Format::Json => {
            let value = json!({"result": "ok", "value": {"version": version(tool)}});
            return print(console, &format!("{value}\n"));
        }
        "version" => return print(console, &format!("{}\n", version(tool))),
        "autocomplete" => {
            let prefix = invocation.args.first().map_or("", String::as_str);
            let verbs = tool.verbs().map(|verb| verb.name);
            let matching = verbs.filter(|name| name.starts_with(prefix));
            let lines: String = matching.map(|name| format!("{name}\n")).collect();
            return print(console, &lines);
        }
        "force_boot" => {
            let text = "Nothing to force: a node never waits for the node that stopped last. \
                If a majority of the cluster is permanently lost, `force_standalone_boot --dry-run` \
                says what a recovery on this node would lose";
            return print(console, &format!("{text}\n"));
        }
        _ => {}
    }
    let mut request = Request {
        v: VERSION,
        verb: verb.name.to_owned(),
        args: invocation.args.clone(),
        options: invocation.options.clone(),
    };
    if !request.flag("node")
        && let Some(name) = node_of_environment(tool, invocation)
    {
        request.options.insert("node".to_owned(), name);
    }
    if let Some(vhost) = BrokerUrl::for_command(tool, invocation).and_then(|url| url.vhost())
        && explain::takes_vhost(&request)
        && !describe(verb.name).is(Property::CoversAllVhosts)
    {
        request.options.entry("vhost".to_owned()).or_insert(vhost);
    }
    if verb.takes_password(request.args.len()) {
        let password = read_password(&request, console)?;
        request.args.push(password);
    }
    if verb.name == "hash_password" {
        return hash_password(&request, console);
    }
    if verb.name == "import_definitions" {
        let definitions = read_definitions(&request, &line, console)?;
        request.options.insert("definitions".into(), definitions);
    }
    let tip = tip(suggest::for_request(tool, &request));
    validate::check(&request).map_err(|it| usage_error(&line, it.code, &(it.text + &tip)))?;
    if verb.name == "resolve_hostname" && request.flag("offline") {
        let result = match offline::resolve("", &request) {
            Ok(output) => Answer::Ok(output),
            Err(failure) => Answer::Error(failure),
        };
        let reply = Reply {
            v: VERSION,
            node: "this machine".to_owned(),
            result,
        };
        return show(&request, Ok(reply), invocation, format, console);
    }
    let is_for_person = explain::is_for_person(tool, invocation, format);
    if is_for_person {
        explain::check_vhost(&request, console);
    }
    let typed = is_for_person.then(|| request.clone());
    dry_run::rewrite(&mut request);
    let target = Target::of(tool, invocation)?;
    if matches!(target, Target::Http(_)) && describe(&request.verb).is(Property::SocketOnly) {
        let text = format!(
            "'{}' must be run on the node's host. Select the node there with --data-dir",
            verb.name
        );
        return Err(Failure::new(exit::UNAVAILABLE, text));
    }
    for name in CLIENT_ONLY_SWITCHES {
        request.options.remove(*name);
    }
    if verb.name == "join_cluster"
        && let Ok(environment) = crate::environment::Environment::read()
        && let Some(port) = environment.get("DIST_PORT")
    {
        request.options.insert("dist-port".into(), port.into());
    }
    let limit = timeout(invocation, verb);
    let mut reply = match request.verb.as_str() {
        dry_run::COMMAND => dry_run::run(&target, &request, limit),
        _ if request.option(dry_run::PLAN.name).is_some() => {
            send_if_known(dry_run::PLAN_PROBE, &target, &request, limit)
        }
        "change_password" if request.flag("keep-old") => {
            send_if_known("list_old_password_clients", &target, &request, limit)
        }
        "await_startup" => return await_startup(&target, &request, limit),
        "wait" => return crate::wait::run(&target, &request, limit, console),
        "report" => return crate::report::run(&target, &request, console),
        "trace" => return crate::trace::run(&target, &request, format, console),
        "top" => return crate::top::run(target, request, limit, invocation, format, console),
        "calls" if request.flag("watch") => {
            return crate::watch::run(&target, &request, limit, invocation, format, console);
        }
        "doctor" => {
            let reply = send(&target, &request, limit);
            return crate::doctor::show(&request, reply, invocation, format, console);
        }
        "check_liveness" => crate::liveness::check(&target, invocation, limit),
        "prepare_stop" => crate::timeouts::poll_while_refused(&target, request.clone(), limit),
        "log_tail_stream" => return crate::log_stream::run(&target, &request, console),
        name if describe(name).is(Property::Polled) => poll_until_ready(&target, &request, limit),
        _ => send(&target, &request, limit),
    };
    let remark = typed.zip(reply.as_mut().ok());
    let remark = remark.and_then(|(typed, reply)| explain::improve(reply, &typed, &target));
    let is_answered = reply.is_ok();
    let names_obstacle = reply.as_ref().is_ok_and(dry_run::names_obstacle);
    let has_passed = matches!(&reply, Ok(reply) if matches!(reply.result, Answer::Ok(_)));
    let mut invocation = invocation.clone();
    if is_for_person && has_passed && is_check(verb.name) {
        // A check that passes prints one line, so it has no banner.
        invocation.options.insert("quiet".into(), "true".into());
    }
    let mut shown = show(&request, reply, &invocation, format, console);
    if is_answered && request.verb == dry_run::COMMAND {
        shown = dry_run::conclude(shown, names_obstacle);
    }
    if let Some(remark) = remark {
        let _ = writeln!(console.err, "{remark}");
    }
    if format.is_machine_readable() || tip.is_empty() {
        return shown;
    }
    // These commands accept any word, so a typing error does not make them fail.
    if shown.is_ok() && matches!(verb.name, "list" | "set_user_tags") {
        let _ = writeln!(console.err, "{}", tip.trim_start());
    }
    shown.map_err(|it| Failure {
        text: format!("{}{tip}", it.text.trim_end()),
        ..it
    })
}

/// The version to print. Under a RabbitMQ tool name it is RabbitMQ's, because scripts compare it
/// with RabbitMQ releases.
fn version(tool: Tool) -> &'static str {
    match tool {
        Tool::Leveret => env!("CARGO_PKG_VERSION"),
        _ => configured_mode().version,
    }
}

/// The mode with which `rabbitmq-server` would start.
pub(crate) fn configured_mode() -> &'static Compatibility {
    let configured = crate::environment::Environment::read()
        .ok()
        .and_then(|environment| {
            let variables = |name: &str| environment.variable(name).map(str::to_owned);
            let directory = environment.folder("etc/rabbitmq");
            let config = Config::for_rabbitmq_server(&directory, &variables, &[]).ok()?;
            config
                .explicit
                .compatibility
                .then_some(config.compatibility())
        });
    configured.unwrap_or_else(|| {
        let name = std::env::var(leveret_config::COMPATIBILITY_VARIABLE);
        Compatibility::named(&name.unwrap_or_default())
    })
}

fn hash_password(request: &Request, console: &mut Console<'_>) -> Result<(), Failure> {
    let salt = offline::try_salt()?;
    let password = request.arg(0).unwrap_or_default();
    if password.is_empty() {
        return Err(Failure::new(
            exit::DATA_ERROR,
            "password cannot be an empty string",
        ));
    }
    let name = request.option("hashing-algorithm").unwrap_or("sha256");
    let algorithm = match name.to_lowercase().as_str() {
        "sha256" | "sha-256" => HashingAlgorithm::Sha256,
        "sha512" | "sha-512" => HashingAlgorithm::Sha512,
        "md5" => HashingAlgorithm::Md5,
        _ => {
            return Err(Failure::new(
                exit::DATA_ERROR,
                "--hashing-algorithm must be sha256, sha512 or md5",
            ));
        }
    };
    let hash = PasswordHash::new(password, salt, algorithm);
    print(console, &format!("{}\n", hash.to_base64()))
}

/// Sends a request only to a node that knows the command `probe`. An older node would ignore the
/// request's switch, and do something else.
fn send_if_known(
    probe: &str,
    target: &Target,
    request: &Request,
    limit: Duration,
) -> Result<Reply, NoReply> {
    let mut question = request.clone();
    question.verb = probe.to_owned();
    question.args.clear();
    let mut reply = send(target, &question, limit)?;
    if let Answer::Error(failure) = &mut reply.result
        && failure.unknown_command() == Some(probe)
    {
        let text = "nothing was done: this node's release lacks that option. Upgrade it first";
        *failure = Failure::new(exit::UNAVAILABLE, text);
        return Ok(reply);
    }
    send(target, request, limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn called(line: &[&str], input: &str) -> (u8, String, String) {
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let mut console = Console {
            out: &mut out,
            err: &mut err,
            input: &mut input.as_bytes(),
        };
        let words = line.iter().map(|w| (*w).to_owned()).collect();
        let code = run(Tool::Leveret, words, &mut console);
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (code, text(out), text(err))
    }

    #[test]
    fn usage_errors_are_reported_without_contacting_a_node() {
        for (line, complaint) in [
            (&["add_vhost"][..], "not enough arguments."),
            (&["list_users", "extra"], "too many arguments."),
            (
                &["list_users", "--bogus"],
                "Invalid options for this command:\n--bogus : \n",
            ),
            (
                &["set_policy", "--priority", "x", "a", "b", "{}"],
                "Invalid options for this command:\n--priority : x\n",
            ),
            (
                &["list_users", "--formatter", "erlang"],
                "unknown formatter",
            ),
            (
                &["list_queues", "name", "bogus"],
                "Info key(s) bogus are not supported\n",
            ),
        ] {
            let (code, out, err) = called(line, "");
            assert_eq!((code, out.as_str()), (exit::USAGE, ""), "{line:?}");
            let start = format!("Error (argument validation): {complaint}");
            assert!(err.starts_with(&start), "{err}");
            assert!(err.contains("Arguments given:\n\t"), "{err}");
        }
    }

    #[test]
    fn usage_errors_do_not_echo_passwords() {
        let (code, out, err) = called(&["add_user", "ann", "s3cret", "more"], "");
        assert_eq!(code, exit::USAGE);
        assert!(!format!("{out}{err}").contains("s3cret"), "{err}");
    }

    #[test]
    fn missing_password_is_an_error() {
        let (code, _, err) = called(&["add_user", "ann"], "");
        assert_eq!(code, exit::DATA_ERROR);
        assert_eq!(
            err,
            "Error:\nPassword is not provided via argument or stdin\n"
        );
        let (code, ..) = called(&["change_password", "ann"], "\n");
        assert_eq!(code, exit::SOFTWARE);
    }

    #[test]
    fn hash_password_output_verifies() {
        for (line, input) in [
            (&["hash_password", "secret"][..], ""),
            (&["hash_password"], "secret\n"),
        ] {
            let (code, out, _) = called(line, input);
            assert_eq!(code, exit::OK);
            let hash = PasswordHash::from_base64(&out, HashingAlgorithm::Sha256).unwrap();
            assert!(hash.verify(b"secret"));
        }
    }

    #[test]
    fn unknown_commands() {
        let (code, _, err) = called(&["list_userz"], "");
        assert_eq!(code, exit::USAGE);
        assert!(err.contains("Did you mean 'list_users'?"), "{err}");
        let (code, _, err) = called(&["-n", "x"], "");
        assert_eq!(code, exit::USAGE);
        assert!(err.contains("Available commands:"), "{err}");
    }

    #[test]
    fn mistyped_switch_gets_a_suggestion() {
        let (code, _, err) = called(&["list_queues", "--vhots=a"], "");
        assert_eq!(code, exit::USAGE);
        assert!(err.contains("Did you mean '--vhost'?"), "{err}");
    }

    #[test]
    fn errors_contain_no_control_characters() {
        let (_, _, err) = called(&["a\x1b[2Jb"], "");
        assert!(err.contains("'a\\033[2Jb'"), "{err}");
    }

    #[test]
    fn help_lists_every_command_once_as_a_word() {
        let (_, out, _) = called(&["help"], "");
        for verb in Tool::Leveret.verbs() {
            let names = |line: &&str| line.split_whitespace().next() == Some(verb.name);
            assert_eq!(out.lines().filter(names).count(), 1, "{}", verb.name);
        }
        let (_, out, _) = called(&["help", "set_permissions"], "");
        let example = "leveret ctl set_permissions -p / nova '.*' '.*' '.*'\n";
        assert!(out.contains(example), "{out}");
    }

    #[test]
    fn unreachable_node_is_reported() {
        let dir = std::env::temp_dir().join("leveret-no-such-dir");
        let dir = dir.to_str().unwrap();
        let (code, out, err) = called(&["--data-dir", dir, "list_users"], "");
        assert_eq!((code, out.as_str()), (exit::UNAVAILABLE, ""));
        assert!(err.starts_with("Error: unable to perform an operation on"));
        let (code, ..) = called(&["--data-dir", dir, "await_startup", "-t", "1"], "");
        assert_eq!(code, exit::TEMPORARY);
    }

    #[test]
    fn missing_definitions_file_is_reported() {
        let (code, _, err) = called(&["import_definitions", "/no/such/file"], "");
        assert_eq!(code, exit::DATA_ERROR);
        assert!(err.contains("Bad argument: File /no/such/file does not exist"));
    }
}
