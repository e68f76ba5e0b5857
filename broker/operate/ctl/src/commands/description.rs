//! The description of a command, and the builder in which the table is written.

use std::time::Duration;

use crate::args::Switch;
use crate::columns::Columns;
use crate::protocol::{Failure, Request};
use crate::tools::Tool;
use crate::verbs::Verb;

/// No limit on the number of arguments.
pub(super) const ANY: usize = usize::MAX;

/// A way in which a command differs from the default. By default a command needs an administrator
/// and a node that has started, is recorded in the audit trail, and runs on the node that `--node`
/// names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Property {
    /// The command changes nothing. It is not audited, and a panic in it does not end the node.
    ReadOnly,
    /// The command is read-only and open to users tagged `monitoring`. It shows no parameter or
    /// setting, which can contain passwords, and shows policies only together with `OfVhost`.
    Monitoring,
    /// The output covers the virtual host in `--vhost`, to which a monitoring user needs access.
    OfVhost,
    /// Without `--vhost`, the command covers all virtual hosts, whichever `LEVERET_URL` names.
    CoversAllVhosts,
    /// The client repeats the request with a position in `after`. Only the first is audited.
    AuditsFirstPoll,
    /// The client implements the command, and a node has no handler for it.
    ClientOnly,
    /// The command stops the process or needs its files. Only the node's own socket accepts it.
    SocketOnly,
    /// Every node runs the command, and the receiving node merges the outputs.
    ClusterWide,
    /// The command works before the node has started to serve.
    WhileStarting,
    /// The command works on a cluster member that has started its groups and waits for its peers.
    WhileWaitingForPeers,
    /// The last argument is a password. It may come from standard input, and errors omit it.
    Password,
    /// The client repeats the request after a temporary failure, until `--timeout`.
    Polled,
    /// Under `--formatter json`, a failure is a JSON object with exit code 69, as in RabbitMQ.
    JsonErrors,
    /// Under `--silent`, a success prints nothing.
    SilentOnSuccess,
    /// An empty list prints nothing, rather than a blank line.
    NoBlankLine,
    /// The table has no header row.
    NoHeaders,
    /// The default formatter is `pretty_table`.
    PrettyTable,
}

type Validator = fn(&Request) -> Result<(), Failure>;

/// The template of a banner. An empty template prints no banner.
#[derive(Debug)]
enum Banner {
    Fixed(&'static str),
    Chosen(fn(&Request) -> &'static str),
}

/// An entry of the command table.
#[derive(Debug)]
pub struct Command {
    pub(crate) verb: Verb,
    pub(crate) columns: Option<Columns>,
    /// The columns of a listing that lets the user choose none.
    pub(crate) fixed_columns: &'static [&'static str],
    pub(crate) caution: &'static str,
    pub(crate) validator: Validator,
    pub(crate) tools: &'static [Tool],
    pub(crate) timeout: Duration,
    pub(crate) examples: &'static [&'static str],
    properties: &'static [Property],
    banner: Banner,
    parent: Option<&'static str>,
}

/// Starts the description of a command of `rabbitmqctl` that takes no arguments.
pub(super) const fn command(name: &'static str) -> Command {
    Command {
        verb: Verb {
            name,
            usage: "",
            args_min: 0,
            args_max: 0,
            switches: &[],
            about: "",
        },
        columns: None,
        fixed_columns: &[],
        caution: "",
        validator: |_| Ok(()),
        tools: &[Tool::Ctl],
        timeout: Duration::from_secs(300),
        examples: &[],
        properties: &[],
        banner: Banner::Fixed(""),
        parent: None,
    }
}

impl Command {
    /// The command's name.
    pub fn name(&self) -> &'static str {
        self.verb.name
    }

    /// Whether the command has a property. `Monitoring` implies `ReadOnly`.
    pub fn is(&self, property: Property) -> bool {
        self.properties.contains(&property)
            || property == Property::ReadOnly && self.is(Property::Monitoring)
    }

    /// The command for which this one moves a chunk of data. The audit trail uses that name.
    pub fn parent(&self) -> Option<&'static str> {
        self.parent
    }

    pub(crate) fn banner_template(&self, request: &Request) -> &'static str {
        match self.banner {
            Banner::Fixed(template) => template,
            Banner::Chosen(choose) => choose(request),
        }
    }

    /// Sets the line of help.
    pub(super) const fn about(mut self, about: &'static str) -> Self {
        self.verb.about = about;
        self
    }

    /// Sets the text that follows the name in the usage line.
    pub(super) const fn usage(mut self, usage: &'static str) -> Self {
        self.verb.usage = usage;
        self
    }

    /// Sets the bounds on the number of arguments.
    pub(super) const fn args(mut self, min: usize, max: usize) -> Self {
        self.verb.args_min = min;
        self.verb.args_max = max;
        self
    }

    /// Sets the switches that the command has beside the global ones.
    pub(super) const fn switches(mut self, switches: &'static [Switch]) -> Self {
        self.verb.switches = switches;
        self
    }

    /// Makes the arguments a selection of columns.
    pub(super) const fn columns(mut self, columns: Columns) -> Self {
        self.columns = Some(columns);
        self
    }

    /// Names the columns of a listing that always has the same ones.
    pub(super) const fn fixed_columns(mut self, columns: &'static [&'static str]) -> Self {
        self.fixed_columns = columns;
        self
    }

    /// Says in the help what the command removes or opens, beyond what its name says.
    pub(super) const fn caution(mut self, caution: &'static str) -> Self {
        self.caution = caution;
        self
    }

    /// Sets a check that the client runs before it contacts a node.
    pub(super) const fn validate(mut self, validator: Validator) -> Self {
        self.validator = validator;
        self
    }

    /// Names the RabbitMQ tools that have the command. `leveret ctl` always has it.
    pub(super) const fn tools(mut self, tools: &'static [Tool]) -> Self {
        self.tools = tools;
        self
    }

    /// Sets the ways in which the command differs from the default.
    pub(super) const fn properties(mut self, properties: &'static [Property]) -> Self {
        self.properties = properties;
        self
    }

    /// Sets the default of `--timeout`.
    pub(super) const fn timeout_s(mut self, seconds: u64) -> Self {
        self.timeout = Duration::from_secs(seconds);
        self
    }

    /// Sets the template of the [banner](crate::banner).
    pub(super) const fn banner(mut self, template: &'static str) -> Self {
        self.banner = Banner::Fixed(template);
        self
    }

    /// Lets the template of the banner depend on the request.
    pub(super) const fn banner_by(mut self, choose: fn(&Request) -> &'static str) -> Self {
        self.banner = Banner::Chosen(choose);
        self
    }

    /// Sets the examples of the help, as typed in a shell after the command's name.
    pub(super) const fn examples(mut self, examples: &'static [&'static str]) -> Self {
        self.examples = examples;
        self
    }

    /// Sets the [`Self::parent`].
    pub(super) const fn step_of(mut self, parent: &'static str) -> Self {
        self.parent = Some(parent);
        self
    }
}
