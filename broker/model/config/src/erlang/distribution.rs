//! Translates Erlang's options for TLS between nodes into `cluster.ssl_options.*`.
//!
//! `-proto_dist inet_tls` turns TLS on. `-ssl_dist_optfile` or `-ssl_dist_opt` has one list of
//! options for the accepting side and one for the connecting side. Leveret has one set for both,
//! which gets the restrictions of each. An option that cannot be followed stops the start.

use std::collections::BTreeMap;
use std::path::Path;

use super::term::{self, Term};
use super::translate::{Translation, elements, pair};
use crate::files::{Setting, Settings, read_text};
use crate::reader::Key;

const KEYS: &str = "cluster.ssl_options";
const FILES: [&str; 3] = ["cacertfile", "certfile", "keyfile"];
const FLAGS: [&str; 3] = ["-proto_dist", "-ssl_dist_optfile", "-ssl_dist_opt"];
const FORM: &str = "expected `[{server, [{option, Value}, ...]}, {client, [...]}].`";

/// The options that become settings.
const FOLLOWED: &str = "cacertfile certfile ciphers crl_cache crl_check depth keyfile password \
    server_name_indication verify versions";

/// The options that restrict nothing, or that ask for what Leveret always does.
const HARMLESS: &str = "client_renegotiation fail_if_no_peer_cert hibernate_after \
    honor_cipher_order honor_ecc_order keepalive log_alert log_level nodelay recbuf \
    reuse_sessions secure_renegotiate session_tickets sndbuf";

/// The only function call that the file may have. It selects the rules for host names that Leveret
/// always uses.
const HTTPS_MATCH: &str = "public_key:pkix_verify_hostname_match_fun(https)";

/// The values of each option of one side.
type Side = BTreeMap<String, Vec<String>>;

impl Settings {
    /// Adds the settings that the Erlang command lines, given as (origin, line), ask for. Keys of
    /// `cluster.ssl_options` that are set take precedence.
    pub(crate) fn add_distribution_tls(&mut self, lines: &[(&str, String)]) {
        let asks_for_tls = |line: &str| {
            let words: Vec<&str> = unquoted_words(line).collect();
            values_of(&words, "-proto_dist").any(|value| value.contains("tls"))
        };
        let Some((variable, _)) = lines.iter().find(|(_, line)| asks_for_tls(line)) else {
            return;
        };
        let words = lines.iter().flat_map(|(_, line)| unquoted_words(line));
        let words: Vec<&str> = words.collect();
        if words.windows(2).any(|pair| pair == ["fips_mode", "true"]) {
            self.warnings.push(format!(
                "{variable}: `-crypto fips_mode true` has no effect; Leveret's cryptography is not \
                 FIPS-validated"
            ));
        }
        if FILES.iter().any(|name| self.has_own(name)) {
            return;
        }
        let origin = values_of(&words, "-ssl_dist_optfile")
            .next()
            .unwrap_or(variable);
        match read_sides(&words).and_then(|[server, client]| merge(server, client)) {
            Ok(options) => {
                self.ignored
                    .retain(|setting| !FLAGS.contains(&setting.key.as_str()));
                for (name, values) in options {
                    self.add_option(&name, values, origin);
                }
            }
            Err(reason) => {
                let message = format!(
                    "`-proto_dist` asks for TLS between nodes, but {reason}. Correct that, or set \
                     `{KEYS}.cacertfile`, `.certfile` and `.keyfile` on all nodes"
                );
                self.problem(origin, message);
            }
        }
    }

    fn has_own(&self, name: &str) -> bool {
        let key = Key::dotted(KEYS).child(name);
        self.all.iter().any(|set| set.key.starts_with(&key))
    }

    fn add_option(&mut self, name: &str, values: Vec<String>, origin: &str) {
        if self.has_own(name) {
            return;
        }
        for (number, value) in (1..).zip(values) {
            let key = match name {
                "crl_cache" => format!("ssl_options.crl_sources.inter_node_{number}.path"),
                "ciphers" | "versions" => format!("{KEYS}.{name}.{number}"),
                _ => format!("{KEYS}.{name}"),
            };
            self.all
                .push(Setting::literal(Key::dotted(&key), value, origin));
        }
    }
}

/// The words of a command line. A compose file or an env file may leave quotes around them.
fn unquoted_words(line: &str) -> impl Iterator<Item = &str> {
    line.split_whitespace()
        .map(|word| word.trim_matches(['\'', '"']))
}

/// The word after each occurrence of `flag`.
fn values_of<'a>(words: &'a [&'a str], flag: &'a str) -> impl Iterator<Item = &'a str> {
    let pairs = words.iter().zip(words.iter().skip(1));
    pairs.filter_map(move |(word, value)| (*word == flag).then_some(*value))
}

/// The options of the server and of the client. As in Erlang, a side that the file lacks takes its
/// options from `-ssl_dist_opt`.
fn read_sides(words: &[&str]) -> Result<[Side; 2], String> {
    let mut paths = values_of(words, "-ssl_dist_optfile");
    let document = match paths.next() {
        Some(path) if paths.any(|other| other != path) => {
            return Err("`-ssl_dist_optfile` names two files".to_owned());
        }
        Some(path) => read_file(path)?,
        None => Term::List(Vec::new()),
    };
    let mut lists = BTreeMap::new();
    for entry in elements(&document).ok_or_else(malformed)? {
        let (name, options) = pair(entry).ok_or_else(malformed)?;
        let options = elements(options).ok_or_else(malformed)?;
        if !matches!(name, "server" | "client") || lists.insert(name, options).is_some() {
            return Err(malformed());
        }
    }
    let side = |name: &str| match lists.get(name) {
        Some(options) => read_side(options),
        None => read_side(&arguments_of(words, name)),
    };
    Ok([side("server")?, side("client")?])
}

fn malformed() -> String {
    format!("its options are malformed: {FORM}")
}

fn read_file(path: &str) -> Result<Term, String> {
    let text =
        read_text(Path::new(path)).map_err(|e| format!("its options are unavailable: {e}"))?;
    match term::parse(&text.replace(HTTPS_MATCH, "https")) {
        Ok(document) => document.ok_or_else(malformed),
        Err(error) => Err(format!(
            "line {} of its options is not an Erlang term: {}",
            error.line, error.reason
        )),
    }
}

/// The options of `side` in arguments of the form `-ssl_dist_opt server_certfile PATH ...`.
fn arguments_of(words: &[&str], side: &str) -> Vec<Term> {
    let groups = words.chunk_by(|_, next| !next.starts_with(['-', '+']));
    let arguments = groups.filter_map(|group| group.strip_prefix(&["-ssl_dist_opt"]));
    let option = |pair: &[&str]| {
        let name = pair.first()?.strip_prefix(side)?.strip_prefix('_')?;
        let value = pair
            .get(1)
            .map_or(Term::Opaque, |word| Term::Text((*word).to_owned()));
        Some(Term::Tuple(vec![Term::Atom(name.to_owned()), value]))
    };
    arguments
        .flat_map(|words| words.chunks(2))
        .filter_map(option)
        .collect()
}

fn read_side(options: &[Term]) -> Result<Side, String> {
    let mut side = Side::new();
    for option in options {
        let (name, value) = pair(option).ok_or_else(malformed)?;
        let is_in = |names: &str| names.split(' ').any(|known| known == name);
        let is_https_match = || "[{match_fun, https}]".parse().as_ref() == Ok(value);
        if is_in(HARMLESS) || name == "customize_hostname_check" && is_https_match() {
            continue;
        }
        let values = is_in(FOLLOWED).then(|| values(name, value)).flatten();
        let shown = name.escape_debug();
        let values = values.ok_or_else(|| format!("Leveret cannot follow the option `{shown}`"))?;
        if side
            .insert(name.to_owned(), values.clone())
            .is_some_and(|earlier| earlier != values)
        {
            return Err(format!("the option `{name}` is given twice"));
        }
    }
    Ok(side)
}

/// The values of a followed option, or `None` if Leveret has no equivalent.
fn values(name: &str, value: &Term) -> Option<Vec<String>> {
    let translation = Translation::of(&Key::single("ssl_options").child(name), value);
    let values = translation.values.into_iter().map(|(_, value)| value);
    let values: Vec<String> = values.collect::<Option<_>>()?;
    let is_valid = match (name, values.as_slice()) {
        (_, []) => false,
        ("ciphers" | "crl_cache" | "versions", _) => true,
        ("verify", [value]) => value == "verify_none" || value == "verify_peer",
        ("server_name_indication", [value]) => value == "disable",
        ("depth", [value]) => value.parse::<u32>().is_ok(),
        (_, values) => values.len() == 1,
    };
    (is_valid && translation.encrypted.is_empty()).then_some(values)
}

/// Combines the two sides. The names of the result are those of Leveret's keys, and `crl_cache`.
fn merge(mut server: Side, mut client: Side) -> Result<Side, String> {
    let take = |side: &mut Side, name: &str| side.remove(name).unwrap_or_default().concat();
    // `verify_none` waives only the checks that the certificates may fail. Both sides still need a
    // certificate from the CA.
    let checks_purpose = take(&mut server, "verify") == "verify_peer";
    let has_name = take(&mut client, "server_name_indication").is_empty();
    let checks_hostname = take(&mut client, "verify") != "verify_none" && has_name;
    server.remove("server_name_indication");
    for side in [&mut server, &mut client] {
        if let Some(certificate) = side.get("certfile").cloned() {
            side.entry("keyfile".to_owned()).or_insert(certificate);
        }
    }
    for (name, theirs) in client {
        let values = server.entry(name.clone()).or_insert_with(|| theirs.clone());
        match name.as_str() {
            _ if *values == theirs => {}
            "ciphers" | "versions" => values.retain(|value| theirs.contains(value)),
            "crl_cache" => values.extend(theirs),
            "depth" => {
                let all = values.drain(..).chain(theirs);
                *values = Vec::from_iter(all.min_by_key(|depth| depth.parse::<u32>().ok()));
            }
            _ => values.clear(),
        }
        if values.is_empty() {
            return Err(format!(
                "`{name}` differs between server and client, and Leveret has one for both"
            ));
        }
    }
    if let Some(missing) = FILES.iter().find(|name| !server.contains_key(**name)) {
        return Err(format!("no `-ssl_dist_optfile` gives a `{missing}`"));
    }
    for (name, on) in [
        ("check_hostname", checks_hostname),
        ("check_purpose", checks_purpose),
    ] {
        server.insert(name.to_owned(), vec![on.to_string()]);
    }
    Ok(server)
}
