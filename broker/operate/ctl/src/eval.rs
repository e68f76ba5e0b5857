//! The `rabbitmqctl eval` expressions that Leveret understands: the password check that Puppet's
//! `rabbitmq_user` makes on every run, and the startup probe of RabbitMQ's Cluster Operator.
//!
//! The CLI runs them as commands, so the node sees no Erlang.

use crate::args::Invocation;
use crate::commands::describe;
use crate::protocol::{Failure, FailureCause};
use crate::tools::Tool;

const FUNCTION: &str = "rabbit_access_control:check_user_pass_login";
const PROBE: &str = "rabbit_nodes:reached_target_cluster_size().";

/// Turns an expression that Leveret understands into its command, and leaves every other command
/// line as it is. Returns true for a password check, whose result [`term`] has to translate.
pub(crate) fn rewrite(tool: Tool, invocation: &mut Invocation) -> bool {
    let ([expression], Some("eval")) = (invocation.args.as_slice(), invocation.name.as_deref())
    else {
        return false;
    };
    let (name, args) = match parse(expression) {
        _ if !tool.has("authenticate_user") => return false,
        Some(credentials) => ("authenticate_user", credentials.into()),
        None if expression.replace(char::is_whitespace, "") == PROBE => {
            ("reached_target_cluster_size", Vec::new())
        }
        None => return false,
    };
    invocation.name = Some(name.to_owned());
    invocation.verb = Some(&describe(name).verb);
    invocation.args = args;
    name == "authenticate_user"
}

/// The Erlang term for the result of `authenticate_user`. Puppet searches it for `refused`, so it
/// omits the user's name.
///
/// # Errors
/// Passes on every failure that is not a refused password, such as an unreachable node.
pub(crate) fn term(result: Result<(), Failure>) -> Result<&'static str, Failure> {
    match result {
        Ok(()) => Ok("{ok,user}\n"),
        Err(failure) if failure.cause() == Some(FailureCause::InvalidLogin) => {
            Ok("{refused,\"invalid credentials\",[]}\n")
        }
        Err(failure) => Err(failure),
    }
}

/// Returns the user and the password of a call of [`FUNCTION`].
fn parse(expression: &str) -> Option<[String; 2]> {
    let rest = after(after(expression, FUNCTION)?, "(")?;
    let (user, rest) = binary(rest)?;
    let (password, rest) = binary(after(rest, ",")?)?;
    let rest = after(after(rest, ")")?, ".")?;
    rest.trim().is_empty().then_some([user, password])
}

fn after<'a>(text: &'a str, token: &str) -> Option<&'a str> {
    text.trim_start().strip_prefix(token)
}

/// Reads `list_to_binary("text")` or `<<"text">>`, and returns the text and the rest.
fn binary(text: &str) -> Option<(String, &str)> {
    let (rest, end) = match after(text, "<<") {
        Some(rest) => (rest, ">>"),
        None => (after(after(text, "list_to_binary")?, "(")?, ")"),
    };
    let mut chars = after(rest, "\"")?.chars();
    let mut value = String::new();
    loop {
        value.push(match chars.next()? {
            '"' => return Some((value, after(chars.as_str(), end)?)),
            '\\' => match chars.next()? {
                'n' => '\n',
                'r' => '\r',
                's' => ' ',
                't' => '\t',
                other => other,
            },
            plain => plain,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::exit;

    #[test]
    fn password_check_must_be_the_whole_expression() {
        let call = |rest: &str| parse(&format!("{FUNCTION}{rest}"));
        let credentials = |password: &str| Some(["ann".to_owned(), password.to_owned()]);
        let puppet = r#"(list_to_binary("ann"), list_to_binary("a\"),\\b"))."#;
        assert_eq!(call(puppet), credentials(r#"a"),\b"#));
        assert_eq!(call(" ( <<\"ann\">>,<<\"\">> ) .\n"), credentials(""));
        for other in [
            r#"(<<"ann">>)."#,
            r#"(<<"ann">>, <<"p">>), halt()."#,
            r#"(<<"ann">>, <<"p">>). halt()."#,
            r#"(<<"ann">>, <<"p"#,
        ] {
            assert_eq!(call(other), None, "{other}");
        }
    }

    #[test]
    fn an_unreachable_node_is_not_a_refused_password() {
        assert!(term(Err(Failure::new(exit::UNAVAILABLE, "no node"))).is_err());
    }
}
