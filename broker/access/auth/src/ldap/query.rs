//! RabbitMQ's language of LDAP authorization queries.
//!
//! A query is true, false or undecided. It is undecided if an entry that it needs does not exist or
//! is hidden, or if no branch of a `for` applies. `not` leaves it undecided, and only true allows.

use leveret_config::Term;
use leveret_topology::Pattern;

use super::groups::Walk;
use super::session::LdapSession;
use super::variables::Variables;
use super::wire::{Entry, Scope, Search};
use crate::backend::{Boxed, Denial};

#[derive(Debug, PartialEq)]
pub(super) enum Query {
    Constant(bool),
    Exists(String),
    InGroup {
        group: String,
        attribute: String,
    },
    InNestedGroup {
        group: String,
        attribute: String,
        base: String,
        scope: Scope,
    },
    /// Branches as (variable, value, query).
    For(Vec<(String, String, Query)>),
    Not(Box<Query>),
    And(Vec<Query>),
    Or(Vec<Query>),
    Equals(Strings, Strings),
    Match(Strings, Strings),
}

/// An operand of `equals` and `match`.
#[derive(Debug, PartialEq)]
pub(super) enum Strings {
    Pattern(String),
    Attribute { dn: String, name: String },
}

/// Splits `{name, ...}`.
pub(super) fn tagged(term: &Term) -> Result<(&str, &[Term]), String> {
    match term {
        Term::Tuple(parts) => match parts.split_first() {
            Some((Term::Atom(name), rest)) => Ok((name, rest)),
            _ => Err("expected a tuple that starts with an atom".to_owned()),
        },
        _ => Err("expected a tuple".to_owned()),
    }
}

fn text(term: &Term) -> Result<String, String> {
    match term {
        Term::Text(text) | Term::Atom(text) => Ok(text.clone()),
        _ => Err("expected a string".to_owned()),
    }
}

impl Strings {
    fn parse(term: &Term) -> Result<Strings, String> {
        if let Term::Text(pattern) = term {
            return Ok(Strings::Pattern(pattern.clone()));
        }
        match tagged(term)? {
            ("string", [pattern]) => Ok(Strings::Pattern(text(pattern)?)),
            ("attribute", [dn, name]) => Ok(Strings::Attribute {
                dn: text(dn)?,
                name: text(name)?,
            }),
            _ => {
                Err("expected a string, `{string, Pattern}` or `{attribute, DN, Name}`".to_owned())
            }
        }
    }

    /// Returns `None` if the entry is missing or hidden, or the regular expression cannot be filled.
    async fn values(
        &self,
        session: &mut LdapSession,
        variables: &Variables,
        is_regex: bool,
    ) -> Result<Option<Vec<String>>, Denial> {
        match self {
            Strings::Pattern(pattern) if is_regex => {
                Ok(variables.regex(pattern).map(|regex| vec![regex]))
            }
            Strings::Pattern(pattern) => Ok(Some(vec![variables.text(pattern)])),
            Strings::Attribute { dn, name } => {
                let entry = read(session, &variables.dn(dn), Some(name)).await?;
                Ok(entry.map(|entry| entry.values))
            }
        }
    }
}

impl Query {
    /// `base` is the DN below which nested groups are searched.
    pub(super) fn parse(term: &Term, base: Option<&str>) -> Result<Query, String> {
        let all = |items: &[Term]| -> Result<Vec<Query>, String> {
            items.iter().map(|item| Query::parse(item, base)).collect()
        };
        let member = |term: Option<&Term>| term.map_or(Ok("member".to_owned()), text);
        Ok(match tagged(term)? {
            ("constant", [Term::Atom(value)]) if value == "true" || value == "false" => {
                Query::Constant(value == "true")
            }
            ("exists", [dn]) => Query::Exists(text(dn)?),
            ("in_group", [group, rest @ ..]) if rest.len() <= 1 => Query::InGroup {
                group: text(group)?,
                attribute: member(rest.first())?,
            },
            ("in_group_nested", [group, rest @ ..]) if rest.len() <= 2 => Query::InNestedGroup {
                group: text(group)?,
                attribute: member(rest.first())?,
                base: base
                    .ok_or("`in_group_nested` needs `auth_ldap.group_lookup_base`")?
                    .to_owned(),
                scope: match rest.get(1).map(text).transpose()?.as_deref() {
                    None | Some("subtree") => Scope::Subtree,
                    Some("singlelevel" | "single_level" | "onelevel" | "one_level") => {
                        Scope::OneLevel
                    }
                    Some(other) => return Err(format!("unknown scope `{other}`")),
                },
            },
            ("for", [Term::List(branches)]) => {
                let branch = |term: &Term| match tagged(term)? {
                    (name, [value, query]) => {
                        Ok((name.to_owned(), text(value)?, Query::parse(query, base)?))
                    }
                    _ => Err("expected `{Variable, Value, Query}` in `for`".to_owned()),
                };
                Query::For(branches.iter().map(branch).collect::<Result<_, _>>()?)
            }
            ("not", [query]) => Query::Not(Box::new(Query::parse(query, base)?)),
            ("and", [Term::List(items)]) => Query::And(all(items)?),
            ("or", [Term::List(items)]) => Query::Or(all(items)?),
            ("equals", [a, b]) => Query::Equals(Strings::parse(a)?, Strings::parse(b)?),
            ("match", [a, b]) => Query::Match(Strings::parse(a)?, Strings::parse(b)?),
            (name, _) => {
                return Err(format!(
                    "`{name}` is not a query, or has the wrong arguments"
                ));
            }
        })
    }

    /// Evaluates the query; `None` is undecided.
    pub(super) fn evaluate<'a>(
        &'a self,
        session: &'a mut LdapSession,
        variables: &'a Variables,
    ) -> Boxed<'a, Option<bool>> {
        Box::pin(async move {
            let user_dn = variables.get("user_dn").unwrap_or_default();
            match self {
                Query::Constant(value) => Ok(Some(*value)),
                Query::Exists(dn) => exists(session, &variables.dn(dn), None).await,
                Query::InGroup { group, attribute } => {
                    exists(session, &variables.dn(group), Some((attribute, user_dn))).await
                }
                Query::InNestedGroup {
                    group,
                    attribute,
                    base,
                    scope,
                } => {
                    let group = variables.dn(group);
                    is_nested(session, user_dn, &group, attribute, (base, *scope)).await
                }
                Query::For(branches) => {
                    let mut branches = branches.iter();
                    match branches.find(|branch| variables.get(&branch.0) == Some(&branch.1)) {
                        Some((.., query)) => query.evaluate(session, variables).await,
                        None => Ok(None),
                    }
                }
                Query::Not(query) => Ok(query
                    .evaluate(session, variables)
                    .await?
                    .map(|value| !value)),
                Query::And(queries) | Query::Or(queries) => {
                    let decisive = matches!(self, Query::Or(_));
                    let mut result = Some(!decisive);
                    for query in queries {
                        match query.evaluate(session, variables).await? {
                            Some(value) if value == decisive => return Ok(Some(decisive)),
                            Some(_) => {}
                            None => result = None,
                        }
                    }
                    Ok(result)
                }
                Query::Equals(Strings::Pattern(a), Strings::Pattern(b))
                | Query::Match(Strings::Pattern(a), Strings::Pattern(b))
                    if variables.widens_binding(a, b) || variables.widens_binding(b, a) =>
                {
                    Ok(None)
                }
                Query::Equals(a, b) => {
                    let a = a.values(session, variables, false).await?;
                    let b = b.values(session, variables, false).await?;
                    Ok(a.zip(b)
                        .map(|(a, b)| a.iter().any(|value| b.contains(value))))
                }
                Query::Match(subjects, patterns) => {
                    let subjects = subjects.values(session, variables, false).await?;
                    let patterns = patterns.values(session, variables, true).await?;
                    Ok(subjects
                        .zip(patterns)
                        .and_then(|(a, b)| matches_any(&a, &b)))
                }
            }
        })
    }
}

/// Undecided if a pattern is invalid.
fn matches_any(subjects: &[String], patterns: &[String]) -> Option<bool> {
    for pattern in patterns {
        let pattern = Pattern::new(pattern).ok()?;
        if subjects.iter().any(|subject| pattern.is_match(subject)) {
            return Some(true);
        }
    }
    Some(false)
}

/// Reads one entry. Returns `None` if it is missing or hidden.
async fn read(
    session: &mut LdapSession,
    dn: &str,
    attribute: Option<&str>,
) -> Result<Option<Entry>, Denial> {
    let search = Search {
        base: dn,
        scope: Scope::Base,
        any_of: &[],
        attribute,
    };
    Ok(session
        .search(search)
        .await?
        .and_then(|mut entries| entries.pop()))
}

async fn exists(
    session: &mut LdapSession,
    base: &str,
    equals: Option<(&str, &str)>,
) -> Result<Option<bool>, Denial> {
    let search = Search {
        base,
        scope: Scope::Base,
        any_of: equals.as_slice(),
        attribute: None,
    };
    Ok(session
        .search(search)
        .await?
        .map(|entries| !entries.is_empty()))
}

/// Whether a chain of groups leads from the user to `group`.
async fn is_nested(
    session: &mut LdapSession,
    user_dn: &str,
    group: &str,
    attribute: &str,
    (base, scope): (&str, Scope),
) -> Result<Option<bool>, Denial> {
    // The directory's spelling of the DN may differ from that of the query.
    let Some(group) = read(session, group, None).await? else {
        return Ok(None);
    };
    let key = (attribute.to_owned(), scope);
    let walk = session.walks.remove(&key);
    let mut walk = walk.unwrap_or_else(|| Walk::new(user_dn));
    let result = walk
        .reaches(session, &group.dn, attribute, (base, scope))
        .await;
    session.walks.insert(key, walk);
    result
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use super::super::{Account, Bind, Pool};
    use super::*;

    fn parse(text: &str) -> Result<Query, String> {
        Query::parse(&text.parse().unwrap(), None)
    }

    #[tokio::test]
    async fn queries_without_a_search_need_no_connection() {
        let config = crate::tests::config(
            "auth_backends.1.authn = ldap\nauth_backends.1.authz = internal\nauth_ldap.servers.1 = 127.0.0.1",
        );
        let pool = Arc::new(Pool::new(&config.auth.ldap, Duration::ZERO).unwrap());
        let variables = Variables::new(&[
            ("username", "a.b"),
            ("name", "a.b-1"),
            ("permission", "read"),
            ("vhost", "#"),
            ("routing_key", "#.a.b"),
        ]);
        let undecided = "{for, [{permission, write, {constant, true}}]}";
        for (query, expected) in [
            (
                r#"{match, {string, "${name}"}, {string, "^${username}-"}}"#,
                Some(true),
            ),
            (r#"{match, "axb-1", "^${username}-"}"#, Some(false)),
            (r#"{match, "a", "("}"#, None),
            (r#"{match, "${routing_key}", "${username}$"}"#, Some(true)),
            (r#"{match, "${routing_key}", "^${vhost}"}"#, None),
            (r#"{equals, "${vhost}.a.b", "${routing_key}"}"#, None),
            (r#"{'not', {equals, "${username}", "a.b"}}"#, Some(false)),
            (
                "{for, [{permission, write, {constant, false}}, {permission, read, {constant, true}}]}",
                Some(true),
            ),
            (&format!("{{'not', {undecided}}}"), None),
            (
                &format!("{{'or', [{undecided}, {{constant, true}}]}}"),
                Some(true),
            ),
            (
                &format!("{{'and', [{undecided}, {{constant, true}}]}}"),
                None,
            ),
        ] {
            let mut session = LdapSession::new(&pool, Bind::Login(Account::default()));
            let result = parse(query)
                .unwrap()
                .evaluate(&mut session, &variables)
                .await;
            assert_eq!(result, Ok(expected), "{query}");
        }
    }

    #[test]
    fn malformed_queries_are_refused() {
        for query in [
            "true",
            "{constant, yes}",
            "{in_group}",
            "{member, \"a\"}",
            "{in_group_nested, \"a\"}",
        ] {
            assert!(parse(query).is_err(), "{query}");
        }
    }
}
