//! The LDAP backend: a bind checks the password, and queries decide tags and permissions.

mod account;
mod dn;
mod groups;
mod pool;
mod query;
mod session;
mod status;
mod variables;
mod wire;

use std::sync::Arc;

use leveret_config::{LdapBind, LdapSettings, Term};

use crate::backend::{
    Authorizer, Backend, Boxed, Denial, Grant, Login, Request, Subject, allow_if, refused,
};
use crate::guard::{self, Guard};
use account::{Account, QueryAccount, QueryAccounts};
pub(crate) use dn::Dn;
use pool::Pool;
use query::Query;
use session::{Bind, LdapSession};
use status::AccountStatus;
use variables::Variables;
use wire::{Scope, Search};

/// The search for a user's DN.
struct Lookup {
    base: String,
    attribute: String,
    /// `None` searches as the user, after the user's bind.
    account: Option<Account>,
}

struct Directory {
    pool: Arc<Pool>,
    accounts: QueryAccounts,
    guard: Arc<Guard>,
    dn_pattern: String,
    bind_pattern: String,
    lookup: Option<Lookup>,
    /// The account of queries; `None` is the user's.
    query_account: Option<Account>,
    /// For virtual hosts, resources and topics.
    checks: [Query; 3],
    tags: Vec<(String, Query)>,
}

pub(crate) struct Ldap(Arc<Directory>);

/// Reads `dn_lookup_bind` or `other_bind`. Returns `None` for `as_user`.
fn account(bind: &LdapBind, key: &str) -> Result<Option<Account>, String> {
    match (
        bind.is_anonymous,
        bind.user_dn.as_deref(),
        bind.password.as_deref(),
    ) {
        (Some(true), ..) => Ok(Some(Account::default())),
        (Some(_), ..) | (None, None, None) => Ok(None),
        (None, Some(name), Some(password)) => Ok(Some(Account {
            name: name.to_owned(),
            password: password.into(),
            is_user: false,
        })),
        _ => Err(format!(
            "`auth_ldap.{key}` needs both `user_dn` and `password`"
        )),
    }
}

fn tag_queries(term: &Term, base: Option<&str>) -> Result<Vec<(String, Query)>, String> {
    const FORM: &str = "expected a list of `{tag, Query}`";
    let Term::List(items) = term else {
        return Err(FORM.to_owned());
    };
    let parse = |item: &Term| match query::tagged(item)? {
        (tag, [query]) => Ok((tag.to_owned(), Query::parse(query, base)?)),
        _ => Err(FORM.to_owned()),
    };
    items.iter().map(parse).collect()
}

/// The value of a setting that `none` turns off.
fn optional(value: &Option<String>) -> Option<&str> {
    value.as_deref().filter(|value| *value != "none")
}

/// Parses the query `name` from `text`.
fn read_query<T>(
    name: &str,
    text: &str,
    parse: impl FnOnce(&Term) -> Result<T, String>,
) -> Result<T, String> {
    let term = text.parse::<Term>();
    let parsed = term.map_err(str::to_owned).and_then(|term| parse(&term));
    parsed.map_err(|why| format!("`auth_ldap.queries.{name}`: {why}"))
}

impl Ldap {
    pub(crate) fn new(
        settings: &LdapSettings,
        guards: &mut Vec<Arc<Guard>>,
    ) -> Result<Ldap, String> {
        let base = optional(&settings.group_lookup_base).or(optional(&settings.dn_lookup_base));
        // The configuration has these queries whenever the directory decides permissions.
        let required = |name, text: &Option<String>| match text {
            Some(text) => read_query(name, text, |term| Query::parse(term, base)),
            None => Ok(Query::Constant(false)),
        };
        let lookup = match (
            optional(&settings.dn_lookup_attribute),
            optional(&settings.dn_lookup_base),
        ) {
            (None, _) => None,
            (Some(attribute), Some(base)) => Some(Lookup {
                base: base.to_owned(),
                attribute: attribute.to_owned(),
                account: account(&settings.dn_lookup_bind, "dn_lookup_bind")?,
            }),
            (Some(_), None) => {
                return Err(
                    "`auth_ldap.dn_lookup_attribute` needs `auth_ldap.dn_lookup_base`".into(),
                );
            }
        };
        let timeout = guard::timeout(settings.timeout_ms);
        let pool = Arc::new(Pool::new(settings, timeout)?);
        let guard = Guard::new("ldap", timeout, pool.size);
        guards.push(Arc::clone(&guard));
        let dn_pattern = settings.user_dn_pattern.as_str();
        Ok(Ldap(Arc::new(Directory {
            pool,
            accounts: QueryAccounts::default(),
            guard,
            dn_pattern: dn_pattern.to_owned(),
            bind_pattern: optional(&settings.user_bind_pattern)
                .unwrap_or(dn_pattern)
                .to_owned(),
            lookup,
            query_account: account(&settings.other_bind, "other_bind")?,
            checks: [
                required("vhost_access", &settings.queries.vhost_access)?,
                required("resource_access", &settings.queries.resource_access)?,
                read_query("topic_access", &settings.queries.topic_access, |term| {
                    Query::parse(term, base)
                })?,
            ],
            tags: read_query("tags", &settings.queries.tags, |term| {
                tag_queries(term, base)
            })?,
        })))
    }

    /// Binds with `password` if there is one, and evaluates the tags.
    async fn log_in(&self, login: &Login, password: Option<&[u8]>) -> Result<Grant, Denial> {
        let directory = &self.0;
        // A bind without a password is anonymous, and succeeds for any name (RFC 4513, 5.1.2).
        if login.user.is_empty() || password.is_some_and(<[u8]>::is_empty) {
            return Err(refused("LDAP needs a user name and a password"));
        }
        let request = async {
            let (dn, account, mut session) = directory.find_user(&login.user, password).await?;
            let mut given = vec![("username", login.user.as_str()), ("user_dn", &dn)];
            given.extend(login.vhost.as_deref().map(|vhost| ("vhost", vhost)));
            let (variables, mut tags) = (Variables::new(&given), Vec::new());
            for (tag, query) in &directory.tags {
                if query.evaluate(&mut session, &variables).await? == Some(true) {
                    tags.push(tag.clone());
                }
            }
            let account = directory.accounts.share(account);
            session.leave_to(&account);
            let directory = Arc::clone(directory);
            Ok(Grant::new(
                &login.user,
                tags,
                Some(Arc::new(User {
                    directory,
                    dn,
                    account,
                    status: AccountStatus::default(),
                })),
            ))
        };
        directory.guard.run(request).await
    }
}

impl Directory {
    /// Returns the user's DN, the account of its queries, and a session of that account.
    async fn find_user(
        &self,
        user: &str,
        password: Option<&[u8]>,
    ) -> Result<(String, Account, LdapSession), Denial> {
        let variables = Variables::new(&[("username", user)]);
        // A client must not get around the base of the lookup by typing a DN.
        if let (Some(lookup), Some(_), Some(_)) = (&self.lookup, password, Dn::parse(user))
            && let Some(dn) = Dn::parse(&variables.dn(&self.dn_pattern))
            && Dn::parse(&lookup.base).is_some_and(|base| !dn.is_within(&base))
        {
            return Err(refused("the DN is not below `auth_ldap.dn_lookup_base`"));
        }
        let session_as = |account| LdapSession::new(&self.pool, Bind::Login(account));
        let mut dn = None;
        let lookup = self.lookup.as_ref();
        if let Some(account) = lookup.and_then(|lookup| lookup.account.clone()) {
            dn = Some(self.dn(&mut session_as(account), &variables).await?);
        }
        let own = password.map(|password| Account {
            name: dn
                .clone()
                .unwrap_or_else(|| variables.dn(&self.bind_pattern)),
            password: password.to_vec(),
            is_user: true,
        });
        let Some(account) = self.query_account.clone().or_else(|| own.clone()) else {
            return Err(refused(
                "a login without a password needs `auth_ldap.other_bind`",
            ));
        };
        let mut session = session_as(own.unwrap_or_else(|| account.clone()));
        session.bind().await?;
        let dn = match dn {
            Some(dn) => dn,
            None => self.dn(&mut session, &variables).await?,
        };
        if password.is_some() && !account.is_user {
            session = session_as(account.clone());
        }
        Ok((dn, account, session))
    }

    /// The user's DN. As in RabbitMQ, the pattern applies unless the lookup finds exactly one entry.
    async fn dn(&self, session: &mut LdapSession, variables: &Variables) -> Result<String, Denial> {
        if let Some(lookup) = &self.lookup {
            let value = variables.text(&self.dn_pattern);
            let search = Search {
                base: &lookup.base,
                scope: Scope::Subtree,
                any_of: &[(&lookup.attribute, &value)],
                attribute: None,
            };
            if let Some([only]) = session.search(search).await?.as_deref() {
                return Ok(only.dn.clone());
            }
        }
        Ok(variables.dn(&self.dn_pattern))
    }
}

impl Backend for Ldap {
    fn authenticate<'a>(&'a self, login: &'a Login) -> Boxed<'a, Grant> {
        Box::pin(self.log_in(login, login.secret.as_deref()))
    }

    fn authorize<'a>(&'a self, login: &'a Login) -> Boxed<'a, Grant> {
        // The password is another backend's. It is tried only if queries need the user's bind.
        let password = login.secret.as_deref();
        Box::pin(self.log_in(login, password.filter(|_| self.needs_secret())))
    }

    fn needs_secret(&self) -> bool {
        self.0.query_account.is_none()
    }
}

/// A logged-in user of the directory.
struct User {
    directory: Arc<Directory>,
    dn: String,
    account: Arc<QueryAccount>,
    status: AccountStatus,
}

impl Authorizer for User {
    fn decide_now(&self, request: &Request) -> Option<bool> {
        match request.select(&self.directory.checks) {
            Query::Constant(value) => Some(*value),
            _ => None,
        }
    }

    fn decide<'a>(&'a self, subject: &'a Subject, request: &'a Request) -> Boxed<'a, ()> {
        Box::pin(self.directory.guard.run(async move {
            let mut given = request.variables(subject);
            given.push(("user_dn", &self.dn));
            let variables = Variables::new(&given);
            let mut session =
                LdapSession::new(&self.directory.pool, Bind::Check(Arc::clone(&self.account)));
            let query = request.select(&self.directory.checks);
            allow_if(query.evaluate(&mut session, &variables).await? == Some(true))?;
            self.status.check(&mut session, &self.dn).await
        }))
    }
}
