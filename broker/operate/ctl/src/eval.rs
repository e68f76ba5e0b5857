//! The one `rabbitmqctl eval` expression that Leveret understands: the password check that Puppet's
//! `rabbitmq_user` makes on every run.
//!
//! The CLI runs it as `authenticate_user`, so the node sees no Erlang.

use crate::args::Invocation;
use crate::protocol::{Failure, exit};
use crate::tools::Tool;

const FUNCTION: &str = "rabbit_access_control:check_user_pass_login";

/// Turns a password check into `authenticate_user`. Returns false, and changes nothing, for every
/// other command line.
pub(crate) fn rewrite(tool: Tool, invocation: &mut Invocation) -> bool {
    let ([expression], Some("eval")) = (invocation.args.as_slice(), invocation.name.as_deref())
    else {
        return false;
    };
    let (Some(credentials), Some(verb)) = (parse(expression), tool.find("authenticate_user"))
    else {
        return false;
    };
    invocation.name = Some(verb.name.to_owned());
    invocation.verb = Some(verb);
    invocation.args = credentials.into();
    true
}

/// The Erlang term for the result of `authenticate_user`. Puppet searches it for `refused`, so it
/// omits the user's name.
///
/// # Errors
/// Passes on every failure that is not a refused password, such as an unreachable node.
pub(crate) fn term(result: Result<(), Failure>) -> Result<&'static str, Failure> {
    match result {
        Ok(()) => Ok("{ok,user}\n"),
        Err(failure)
            if failure.code == exit::DATA_ERROR
                && failure.text.contains("failed to authenticate user") =>
        {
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

    #[test]
    fn only_the_password_check_is_understood() {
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
