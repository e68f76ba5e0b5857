//! The limits, operator policies and users that a new virtual host gets.

use leveret_config::{DefaultPolicy, DefaultUser, Restrictions};
use leveret_topology::{
    ApplyTo, Command, DefaultContent, Name, PasswordHash, Pattern, PutUser, PutVhost, Refusal,
    SetPermissions, SetPolicy, SetVhostLimits, Topology, setting,
};
use serde_json::{Map, Value};

use super::passwords::PasswordRules;
use super::{Rules, compile};
use crate::Base;
use crate::base::random;
use crate::metadata::restore_hold::awaits_restore;

const EVERYTHING: &str = ".*";

/// The configured defaults, each with the pattern of the virtual hosts that get it.
#[derive(Debug, Default)]
pub(super) struct VhostDefaults {
    limits: Vec<(Pattern, Map<String, Value>)>,
    policies: Vec<(Pattern, SetPolicy)>,
    users: Vec<(Pattern, Name, DefaultUser)>,
}

impl VhostDefaults {
    /// Validates each default now, so that creating a virtual host cannot fail on one later.
    pub(super) fn new(all: &Restrictions, passwords: &PasswordRules) -> Result<Self, String> {
        let mut defaults = Self::default();
        for (id, rule) in &all.default_limits {
            let key = format!("default_limits.vhosts.{id}.pattern");
            let limits = rule.limits.iter();
            let limits = limits.map(|(name, limit)| ((*name).to_owned(), Value::from(*limit)));
            let vhosts = compile(&key, rule.vhost_pattern.as_deref())?;
            defaults.limits.push((vhosts, limits.collect()));
        }
        for (id, policy) in &all.default_policies {
            let key = format!("default_policies.operator.{id}");
            let vhosts = compile(
                &format!("{key}.vhost_pattern"),
                policy.vhost_pattern.as_deref(),
            )?;
            let set = valid_policy(id, policy).map_err(|reason| format!("`{key}`: {reason}"))?;
            defaults.policies.push((vhosts, set));
        }
        for (name, user) in &all.default_users {
            let key = |last: &str| format!("default_users.{name}.{last}");
            let vhosts = compile(&key("vhost_pattern"), user.vhost_pattern.as_deref())?;
            compile(&key("configure"), user.configure.as_deref())?;
            compile(&key("write"), user.write.as_deref())?;
            compile(&key("read"), user.read.as_deref())?;
            if let Some(Err(reason)) = user
                .password
                .as_deref()
                .map(|password| passwords.check(password))
            {
                let key = key("password");
                return Err(format!(
                    "`{key}` is refused by `credential_validator`: {reason}"
                ));
            }
            defaults
                .users
                .push((vhosts, Name::from(name.as_str()), user.clone()));
        }
        Ok(defaults)
    }

    fn limits_of(&self, vhost: &str) -> Option<Map<String, Value>> {
        let mut all = self.limits.iter();
        let (_, limits) = all.find(|(pattern, _)| pattern.is_match(vhost))?;
        Some(limits.clone())
    }

    fn policies_of(&self, vhost: &Name) -> impl Iterator<Item = SetPolicy> {
        let all = self.policies.iter();
        let matching = all.filter(|(pattern, _)| pattern.is_match(vhost));
        matching.map(|(_, set)| SetPolicy {
            vhost: vhost.clone(),
            ..set.clone()
        })
    }
}

/// Builds the command for a default policy, and tries it on a scratch topology.
fn valid_policy(id: &str, policy: &DefaultPolicy) -> Result<SetPolicy, String> {
    let apply_to = policy.apply_to.as_deref().unwrap_or("all");
    let value = |key: &str, text: &str| match text.parse::<u64>() {
        Ok(number) => Value::from(number),
        Err(_) if key == setting::HA_PARAMS.key => text.split(',').map(str::trim).collect(),
        Err(_) => Value::from(text),
    };
    let definition = policy.definition.iter();
    let content = DefaultContent::default();
    let set = SetPolicy {
        vhost: Name::from(content.vhost.as_str()),
        name: Name::from(id),
        operator: true,
        pattern: policy
            .queue_pattern
            .as_deref()
            .unwrap_or(EVERYTHING)
            .to_owned(),
        definition: definition
            .map(|(key, text)| ((*key).to_owned(), value(key, text)))
            .collect(),
        priority: 0,
        apply_to: ApplyTo::from_name(apply_to)
            .ok_or_else(|| format!("`{apply_to}` is not a value of `apply_to`"))?,
        is_explicit: false,
        kept_for: Vec::new(),
    };
    let mut commands = content.commands(Default::default());
    commands.push(Command::SetPolicy(set.clone()));
    let mut scratch = Topology::new();
    for (index, command) in (1..).zip(&commands) {
        let one_line = |refusal: Refusal| refusal.text.trim().replace("\n\n", ": ");
        command.apply(&mut scratch, index).map_err(one_line)?;
    }
    Ok(set)
}

impl Rules {
    /// Adds the default limits and operator policies to the creation of a virtual host.
    pub(crate) fn with_default_limits(&self, put: &PutVhost) -> PutVhost {
        let defaults = &self.current().vhost_defaults;
        PutVhost {
            limits: defaults.limits_of(&put.name).unwrap_or_default(),
            policies: defaults.policies_of(&put.name).collect(),
            ..put.clone()
        }
    }

    /// The commands that give a new virtual host its defaults. Limits and policies come first, so
    /// that no default user can enter before they apply.
    pub(crate) fn vhost_defaults(&self, base: &Base, vhost: &Name) -> Vec<Command> {
        let defaults = &self.current().vhost_defaults;
        let mut commands = Vec::from_iter(defaults.limits_of(vhost).map(|limits| {
            let vhost = vhost.clone();
            Command::SetVhostLimits(SetVhostLimits { vhost, limits })
        }));
        commands.extend(defaults.policies_of(vhost).map(Command::SetPolicy));
        // The backup decides who may log in. A default user may have been deleted before it.
        if awaits_restore(base) {
            return commands;
        }
        for (_, name, user) in defaults
            .users
            .iter()
            .filter(|(pattern, ..)| pattern.is_match(vhost))
        {
            if base.topology().user(name).is_none() {
                let password = user.password.as_deref().unwrap_or_default();
                commands.push(Command::PutUser(PutUser {
                    name: name.clone(),
                    password: Some(PasswordHash::new(
                        password,
                        random::bytes(),
                        self.password_hashing(),
                    )),
                    tags: Some(
                        user.tags
                            .iter()
                            .map(|tag| Name::from(tag.as_str()))
                            .collect(),
                    ),
                    must_be_new: true,
                    must_exist: false,
                    keeps_rotation: false,
                }));
            }
            let or_everything =
                |pattern: &Option<String>| pattern.as_deref().unwrap_or(EVERYTHING).to_owned();
            commands.push(Command::SetPermissions(SetPermissions {
                user: name.clone(),
                vhost: vhost.clone(),
                configure: or_everything(&user.configure),
                write: or_everything(&user.write),
                read: or_everything(&user.read),
            }));
        }
        commands
    }
}
