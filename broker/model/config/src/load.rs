//! From settings to a [`Config`]: later ones replace earlier ones, every key is known, every
//! value has its form, and what belongs together is together.

use std::collections::HashMap;
use std::path::Path;

use leveret_topology::Compatibility;

use crate::Config;
use crate::draft::Draft;
use crate::error::{ConfigError, escape};
use crate::files::{Setting, Settings};
use crate::ignored::{Consequence, Ignored};
use crate::keys::{Effect, KeySpec, find, formation, similar, unknown_log_name};
use crate::kind::Kind;
use crate::sources::Variables;
use crate::{backends, checks, values};

/// The families of keys in which a unit of one letter is a power of 1024 in every compatibility mode.
const BINARY_UNIT_FAMILIES: &[&str] = &[
    "cluster.", "journal.", "leveret.", "mqtt.", "stomp.", "stream.",
];

impl Config {
    /// Reads a configuration from `text`, as if it were the file `name`. Other files are not read:
    /// `include` and `$(<file)` are errors, and `$(NAME)` can only name a key.
    ///
    /// # Errors
    /// Every problem, each with its line.
    pub fn from_text(text: &str, name: &str) -> Result<Self, ConfigError> {
        let mut settings = Settings::text_only();
        settings.add_text(text, Path::new(name), 0);
        apply(settings, &|_| None)
    }

    /// Every setting with its value as it would be written: what was given, and the defaults of keys that were not. Keys that have no
    /// default are not there unless they were given.
    pub fn effective(&self) -> Vec<(String, String)> {
        let mut all = self.given.clone();
        for spec in crate::keys::all() {
            let free = spec.name.contains('$');
            let known = || self.given.iter().any(|(key, _)| key == spec.name);
            if !free && !spec.default.is_empty() && !known() {
                all.push((spec.name.to_owned(), spec.default.to_owned()));
            }
        }
        all.sort();
        all
    }
}

/// A path as [`Config::files`] shows it.
pub(crate) fn absolute(path: &Path) -> String {
    let whole = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    whole.display().to_string()
}

pub(crate) fn apply(mut settings: Settings, variables: Variables) -> Result<Config, ConfigError> {
    let mut draft = Draft::default();
    let mut known = Vec::new();
    let mut all = last_of_each_key(std::mem::take(&mut settings.all));
    backends::set_aside_unused(&mut all, &mut settings);
    for mut setting in values::resolve(&all, variables, &mut settings) {
        // Each unknown key costs a search for a similar one.
        if settings.problems.len() >= crate::files::PROBLEMS_MAX {
            break;
        }
        let origin = &setting.origin;
        let Some((place, spec)) = find(&setting.key) else {
            settings.problem(origin, unknown(&setting));
            continue;
        };
        if let Some(message) = unknown_log_name(spec, &setting.key) {
            settings.problem(origin, message);
            continue;
        }
        if spec.effect == Effect::NoEffect {
            let key = setting.key.to_string();
            draft.ignored.push(Ignored {
                consequence: spec.consequence.with_value(&key, &setting.value),
                key,
                origin: origin.clone(),
                why: spec.meaning,
            });
        } else if let Some(warning) = checks::stray_characters(&setting) {
            settings.warnings.push(format!("{origin}: {warning}"));
        }
        if spec.name == "mqtt.subscription_ttl" && setting.value == "undefined" {
            "infinity".clone_into(&mut setting.value);
        }
        spec.kind.normalize(&mut setting.value);
        known.push((place, spec, setting));
    }
    let backend = known
        .iter()
        .find(|(_, spec, _)| spec.name == formation::BACKEND);
    let backend = backend.map_or(String::new(), |(.., setting)| setting.value.clone());
    let unused = known.extract_if(.., |(_, spec, _)| {
        spec.effect == Effect::Used && formation::is_unused(spec.name, &backend)
    });
    draft.ignored.extend(unused.map(|(.., setting)| Ignored {
        key: setting.key.to_string(),
        origin: setting.origin,
        why: formation::UNUSED,
        consequence: Consequence::NoEffect,
    }));
    known.sort_by_key(|(place, ..)| *place);
    let given = known.iter();
    draft.given = given
        .map(|(.., setting)| (setting.key.to_string(), setting.value.clone()))
        .collect();
    // The meaning of other values depends on this one.
    let has_decimal_units = known.iter().any(|(.., setting)| {
        setting.key.to_string() == "leveret.compatibility"
            && Compatibility::named(&setting.value).has_decimal_units
    });
    let mut last_place = None;
    for (place, spec, setting) in &known {
        if let Some(reset) = spec.reset.filter(|_| last_place != Some(*place)) {
            reset(&mut draft);
        }
        last_place = Some(*place);
        let is_binary = |prefix: &&str| spec.name.starts_with(prefix);
        let is_decimal = has_decimal_units
            && matches!(spec.kind, crate::kind::Kind::Bytes(..))
            && !BINARY_UNIT_FAMILIES.iter().any(is_binary);
        let decimal = crate::kind::with_decimal_unit(&setting.value).filter(|_| is_decimal);
        let value = decimal.as_ref().unwrap_or(&setting.value);
        if spec.apply(&mut draft, &setting.key, value).is_err() {
            settings.problem(&setting.origin, refused(spec, setting));
        }
    }
    settings.check_deferred(&draft, &backend);
    draft.ignored.append(&mut settings.ignored);
    formation::follow_etcd_tls_options(&mut draft);
    draft.complete();
    if settings.problems.is_empty() {
        checks::conflicts(&draft, |key, message| {
            let named = |exactly: bool| {
                let mut all = known.iter();
                all.find(|(_, spec, _)| spec.name == key || !exactly && spec.name.starts_with(key))
            };
            let origin = named(true).or_else(|| named(false));
            let origin = origin.map_or("", |(.., setting)| setting.origin.as_str());
            settings.problem(origin, message.to_owned());
        });
    }
    if !settings.problems.is_empty() {
        let problems = settings.problems;
        return Err(ConfigError { problems });
    }
    Ok(Config {
        warnings: settings.warnings.iter().map(|line| escape(line)).collect(),
        origins: known.into_iter().map(|(.., set)| set.origin).collect(),
        ..draft.config
    })
}

/// The error for a value that its key does not take.
fn refused(spec: &KeySpec, setting: &Setting) -> String {
    let Setting { key, value, .. } = setting;
    let (why, expected) = (spec.meaning, spec.kind.expected());
    let error = match spec.kind {
        // The value may be a private key.
        Kind::Absent([]) => return format!("`{key}` is not supported. {why} Remove the key"),
        Kind::Absent(_) => format!("`{key} = {value}` is not supported. {why} Expected {expected}"),
        _ => format!("`{key} = {value}`: expected {expected}"),
    };
    match checks::stray_characters(setting) {
        Some(hint) => format!("{error} ({hint})"),
        None => error,
    }
}

fn last_of_each_key(all: Vec<Setting>) -> Vec<Setting> {
    let mut last: Vec<Setting> = Vec::with_capacity(all.len());
    let mut places = HashMap::with_capacity(all.len());
    for setting in all {
        match places
            .get(&setting.key)
            .and_then(|place: &usize| last.get_mut(*place))
        {
            Some(earlier) => *earlier = setting,
            None => {
                places.insert(setting.key.clone(), last.len());
                last.push(setting);
            }
        }
    }
    last
}

fn unknown(setting: &Setting) -> String {
    /// A key with more completions than this is no key that lacks its last word.
    const COMPLETIONS_MAX: usize = 3;
    let start = format!("{}.", setting.key);
    let names = crate::keys::all().filter(|spec| spec.effect == Effect::Used);
    let names = names.map(|spec| spec.name);
    let completions = Vec::from_iter(names.filter(|name| name.starts_with(&start)));
    let meant = if (1..=COMPLETIONS_MAX).contains(&completions.len()) {
        Some(completions.join("` or `"))
    } else {
        similar(&setting.key)
    };
    match meant {
        Some(meant) => format!("unknown key `{}`: did you mean `{meant}`?", setting.key),
        None => format!("unknown key `{}`", setting.key),
    }
}
