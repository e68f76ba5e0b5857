//! The rules for new passwords (`credential_validator.*`). The error texts are RabbitMQ's.

use leveret_config::{AccessConfig, Restrictions};
use leveret_topology::{HashingAlgorithm, Pattern, Sections};
use serde_json::Value;

use super::{Rules, compile};
use crate::Base;

/// The rule that a new password breaks.
#[derive(Debug, thiserror::Error)]
pub enum PasswordError {
    /// It has fewer bytes than this.
    #[error("minimum required password length is {0}")]
    TooShort(u64),
    /// It does not match the configured pattern.
    #[error("provided password does not match the validator regular expression")]
    NoMatch,
}

#[derive(Debug)]
pub(super) struct PasswordRules {
    length_min: Option<u64>,
    pattern: Option<Pattern>,
    /// The hash function of new passwords.
    pub(super) hashing: HashingAlgorithm,
}

impl PasswordRules {
    pub(super) fn new(restrictions: &Restrictions) -> Result<Self, String> {
        let rules = &restrictions.passwords;
        let pattern = rules.pattern.as_deref();
        let pattern = pattern.map(|source| compile("credential_validator.regexp", Some(source)));
        let hashing = rules.hashing.and_then(HashingAlgorithm::from_name);
        let hashing = hashing.filter(|hashing| *hashing != HashingAlgorithm::Md5);
        Ok(Self {
            length_min: rules.length_min,
            pattern: pattern.transpose()?,
            hashing: hashing.unwrap_or_default(),
        })
    }

    pub(super) fn check(&self, password: &str) -> Result<(), PasswordError> {
        if let Some(length) = self.length_min.filter(|min| (password.len() as u64) < *min) {
            return Err(PasswordError::TooShort(length));
        }
        if self
            .pattern
            .as_ref()
            .is_none_or(|pattern| pattern.is_match(password))
        {
            Ok(())
        } else {
            Err(PasswordError::NoMatch)
        }
    }

    /// Checks the password of the user that an empty node creates. The built-in `guest` is exempt
    /// while it can log in only from loopback, and so is a generated password.
    pub(super) fn check_default_user(&self, access: &AccessConfig) -> Result<(), String> {
        let built_in = AccessConfig::default();
        let is_exempt = access.default_user == built_in.default_user
            && access.default_pass == built_in.default_pass
            && access.loopback_users.contains(&access.default_user);
        match self.check(&access.default_pass) {
            Err(reason) if !is_exempt && !access.generates_password => Err(format!(
                "`default_pass` is refused by `credential_validator`: {reason}"
            )),
            _ => Ok(()),
        }
    }
}

impl Rules {
    /// Checks a new password against the configured rules.
    ///
    /// # Errors
    /// Returns the rule that the password breaks.
    pub fn check_password(&self, password: &str) -> Result<(), PasswordError> {
        self.current().passwords.check(password)
    }

    /// The hash function of new passwords.
    pub fn password_hashing(&self) -> HashingAlgorithm {
        self.current().passwords.hashing
    }

    /// Checks the password of the default user, which is about to be created.
    pub(crate) fn check_default_password(&self, base: &Base) -> Result<(), String> {
        self.current()
            .passwords
            .check_default_user(&base.config.access)
    }

    /// Checks the clear-text passwords in a definitions file. A hash cannot be checked.
    pub(crate) fn check_imported_passwords(&self, text: &str) -> Result<(), String> {
        let rules = &self.current().passwords;
        if rules.length_min.is_none() && rules.pattern.is_none() {
            return Ok(());
        }
        let invalid = |reason| format!("definitions: {reason}");
        let sections = Sections::parse(text).map_err(invalid)?;
        // The import itself refuses a user that cannot be parsed.
        for user in sections.items("users").into_iter().flatten().flatten() {
            let field = |name: &str| user.get(name).and_then(Value::as_str);
            if let Some(Err(reason)) = field("password").map(|password| rules.check(password)) {
                let name = field("name").unwrap_or_default();
                return Err(format!(
                    "user '{name}': credential_validation_failed: {reason}"
                ));
            }
        }
        Ok(())
    }
}
