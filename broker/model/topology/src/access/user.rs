//! Users.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::PasswordHash;
use crate::model::Name;

/// A user.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct User {
    /// The name.
    pub name: Name,
    /// The hash of the password.
    #[serde(flatten)]
    pub password: PasswordHash,
    /// The hash of the previous password, while that still works.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub old_password: Option<PasswordHash>,
    /// The user's tags, such as `administrator`, `monitoring`, `policymaker`, `management` or
    /// `impersonator`.
    #[serde(default)]
    pub tags: Vec<Name>,
    /// The user's connection and channel limits.
    #[serde(default)]
    pub limits: UserLimits,
}

impl User {
    /// The hash that accepts `password`: the current one, or else the old one.
    pub fn hash_of(&self, password: &[u8]) -> Option<&PasswordHash> {
        let mut hashes = std::iter::once(&self.password).chain(&self.old_password);
        hashes.find(|hash| hash.verify(password))
    }

    /// Whether the user has an old password with this [id](PasswordHash::id).
    pub fn is_old_password(&self, id: u64) -> bool {
        self.old_password.as_ref().is_some_and(|old| old.id() == id)
    }

    /// Whether the user has this tag.
    pub fn has_tag(&self, tag: &str) -> bool {
        self.tags.iter().any(|own| *own == tag)
    }
}

/// The limits of a user. `None` or a negative number means no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct UserLimits {
    /// The maximum number of open connections.
    #[serde(
        rename = "max-connections",
        default,
        skip_serializing_if = "Option::is_none"
    )]
    pub max_connections: Option<i64>,
    /// The maximum number of open channels, over all connections.
    #[serde(
        rename = "max-channels",
        default,
        skip_serializing_if = "Option::is_none"
    )]
    pub max_channels: Option<i64>,
}

impl UserLimits {
    /// Parses limits from a JSON object. Fails on an unknown key or a value that is not an integer.
    pub(crate) fn from_json(limits: &Map<String, Value>) -> Result<UserLimits, String> {
        let mut out = UserLimits::default();
        for (name, value) in limits {
            let slot = match name.as_str() {
                "max-connections" => &mut out.max_connections,
                "max-channels" => &mut out.max_channels,
                _ => {
                    let pair = format!(
                        "{{{},{}}}",
                        crate::term::binary(name.as_bytes()),
                        crate::term::json(value)
                    );
                    return Err(format!("Unrecognised terms [{pair}] in user-limits"));
                }
            };
            let number = value.as_i64();
            *slot = Some(number.ok_or_else(|| {
                format!(
                    "{name} should be a number, actually was {}",
                    crate::term::json(value)
                )
            })?);
        }
        Ok(out)
    }
}
