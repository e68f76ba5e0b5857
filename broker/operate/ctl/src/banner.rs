//! The informational line that rabbitmqctl prints before a command's result.
//!
//! The command table has a template for it, with these placeholders:
//!
//! | placeholder | value |
//! |---|---|
//! | `{node}`, `{vhost}` | the name of the node, or of the virtual host |
//! | `{0}`, `{0=default}` | an argument |
//! | `{1..}` | the arguments from this position on, separated by commas |
//! | `{lines}` | all arguments, one on each line |
//! | `{timeout=60}` | a switch, and its default |

use crate::commands::describe;
use crate::protocol::Request;

/// Returns the command's banner in rabbitmqctl's wording, if it has one. `node` is the node's name.
pub fn banner(request: &Request, node: &str) -> Option<String> {
    let mut pieces = describe(&request.verb).banner_template(request).split('{');
    let mut text = pieces.next()?.to_owned();
    for piece in pieces {
        let (placeholder, rest) = piece.split_once('}')?;
        text.push_str(&value(placeholder, request, node)?);
        text.push_str(rest);
    }
    (!text.is_empty()).then_some(text)
}

/// Returns `None` for a malformed placeholder.
fn value(placeholder: &str, request: &Request, node: &str) -> Option<String> {
    if let Some(from) = placeholder.strip_suffix("..") {
        let args = request.args.get(from.parse().ok()?..);
        return Some(args.unwrap_or_default().join(", "));
    }
    let (name, default) = placeholder.split_once('=').unwrap_or((placeholder, ""));
    let value = match (name, name.parse()) {
        ("node", _) => Some(node),
        ("vhost", _) => Some(request.vhost()),
        ("lines", _) => return Some(request.args.join("\n")),
        (_, Ok(at)) => request.arg(at).filter(|arg| !arg.is_empty()),
        _ if name != placeholder => request.option(name),
        _ => return None,
    };
    Some(value.unwrap_or(default).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::{self, Property};

    fn request(verb: &str, args: &[&str]) -> Request {
        Request {
            verb: verb.to_owned(),
            args: args.iter().map(|arg| (*arg).to_owned()).collect(),
            ..Request::default()
        }
    }

    #[test]
    fn no_banner_contains_a_password() {
        for command in commands::all().filter(|it| it.is(Property::Password)) {
            let args = &["ann", "s3cret"][2 - command.verb.args_max..];
            let banner = banner(&request(command.name(), args), "n").unwrap_or_default();
            assert!(!banner.contains("s3cret"), "{banner}");
        }
    }

    #[test]
    fn every_template_expands() {
        for command in commands::all() {
            let request = request(command.name(), &[]);
            let template = command.banner_template(&request);
            assert_eq!(
                banner(&request, "n").is_none(),
                template.is_empty(),
                "{template}"
            );
        }
    }

    #[test]
    fn braces_in_arguments_are_not_expanded() {
        let banner = banner(&request("set_user_tags", &["{node}", "{0}", "{"]), "n");
        assert_eq!(
            banner.unwrap(),
            "Setting tags for user \"{node}\" to [{0}, {] ..."
        );
    }
}
