//! The errors of administrative operations.

use std::fmt;

use leveret_topology::{Name, Refusal};

/// Why an operation failed. `Display` gives the text for a front end that has none of its own.
#[derive(Debug)]
pub enum OperationError {
    /// The user does not exist.
    NoUser(Name),
    /// The virtual host does not exist.
    NoVhost(Name),
    /// The parameter does not exist.
    NoParameter,
    /// A user of this name exists already.
    UserExists(Name),
    /// The name of a new user is empty.
    EmptyUserName,
    /// No client could open the new virtual host, because AMQP cannot carry its name.
    NameTooLong,
    /// A new password breaks this configured rule.
    WeakPassword(String),
    /// The virtual host is protected from deletion.
    Protected(Refusal),
    /// The object is not as the request's condition expects it.
    Changed(Refusal),
    /// A new replica cannot have this membership.
    UnsupportedMembership(String),
    /// `grow` has no such strategy.
    UnknownStrategy(String),
    /// The change is invalid, or the node cannot change the metadata now.
    Refused(Refusal),
    /// The disk did not sync the change in time.
    NotYetDurable,
}

impl From<Refusal> for OperationError {
    fn from(refusal: Refusal) -> Self {
        OperationError::Refused(refusal)
    }
}

impl fmt::Display for OperationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoUser(name) => write!(f, "User \"{name}\" does not exist"),
            Self::NoVhost(name) => write!(f, "Virtual host '{name}' does not exist"),
            Self::NoParameter => f.write_str("Parameter does not exist"),
            Self::UserExists(name) => write!(f, "User \"{name}\" already exists"),
            Self::EmptyUserName => f.write_str("user cannot be an empty string"),
            Self::NameTooLong => f.write_str("a name is longer than 255 bytes"),
            Self::WeakPassword(rule) => f.write_str(rule),
            Self::UnsupportedMembership(name) => write!(
                f,
                "membership '{name}' is not supported: every replica becomes a voter"
            ),
            Self::UnknownStrategy(name) => write!(
                f,
                "strategy '{name}' is not recognised: it is 'all' or 'even'"
            ),
            Self::Protected(refusal) | Self::Changed(refusal) | Self::Refused(refusal) => {
                f.write_str(&refusal.text)
            }
            Self::NotYetDurable => f.write_str("the change was made but is not on disk yet"),
        }
    }
}
