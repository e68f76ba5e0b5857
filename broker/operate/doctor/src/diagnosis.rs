//! The result of a diagnosis, and its text form.

use std::fmt;

use serde::Serialize;

use crate::causes::Suspect;
use crate::deployment::Deployment;
use crate::rank::Harm;
use crate::text::counted;

/// How urgent a finding is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// The condition may be intended.
    Notice,
    /// The condition needs attention.
    Warning,
    /// Clients are affected or soon will be, or the broker is open to anyone.
    Serious,
}

/// The type of a finding. Findings of the same severity and harm are listed in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// A node runs, and handshakes with it fail.
    PeerRejected,
    /// The node has not finished starting.
    NotStarted,
    /// A node cannot reach a majority.
    NoMajority,
    /// A node is down or unreachable.
    NodeDown,
    /// Damaged data had no good copy, and no operator has acknowledged the loss.
    DataLost,
    /// A node has found damaged data.
    DataDamaged,
    /// The latest request to an authentication backend failed.
    AuthBackendFailing,
    /// Queues have no leader.
    QueuesUnavailable,
    /// A memory or disk alarm blocks publishers.
    PublishersBlocked,
    /// A node has an alarm, and the other nodes store new messages without it.
    ReplicasPaused,
    /// A node leads nothing because its disk or its link is slower than its peers'.
    SlowNode,
    /// A disk syncs slowly or not at all.
    SlowDisk,
    /// `guest` can log in from other hosts.
    GuestExposed,
    /// A cookie is short or well known.
    WeakCookie,
    /// A certificate has expired, expires soon or is unreadable.
    Certificate,
    /// Memory, disk space or file descriptors are close to their limit.
    NearLimit,
    /// The federation links of an upstream have failed.
    FederationLinkDown,
    /// A client holds messages and acknowledges none.
    ConsumerStuck,
    /// A queue delivers the same messages again and again.
    RedeliveryLoop,
    /// A queue keeps growing.
    QueueGrowing,
    /// A queue is at its length limit and rejects publishes.
    QueueFull,
    /// An OpenStack fanout or reply queue has outlived its service.
    StaleQueue,
    /// Nothing reads a queue of OpenStack notifications.
    UnreadNotifications,
    /// A queue has messages and no consumer.
    NoConsumer,
    /// Publishes reach no queue.
    Unroutable,
    /// A replica lags behind its leader.
    ReplicaLagging,
    /// Queues have fewer replicas than they ask for.
    TooFewReplicas,
    /// Queues would lose their majority with one zone.
    ZoneCritical,
    /// The clocks of two nodes differ.
    ClockSkew,
    /// Backpressure slows publishers down.
    PublishersThrottled,
    /// A node is drained.
    NodeDrained,
    /// An upgrade can be finalized.
    FinalizeDue,
    /// Dead letters or due messages cannot enter their targets.
    DeadLettersStuck,
    /// A queue drops dead letters or due messages that have no route.
    DeadLettersDropped,
    /// A queue has not stored its parts of committed transactions.
    TransactionsWaiting,
    /// A queue keeps stuck messages that the previous release would drop.
    QueueWillKeep,
    /// A shovel or an upstream has a `verify_none` from an earlier upgrade, which no longer counts.
    UnverifiedLink,
    /// The upgrade changes what a user may do.
    AccessChanges,
    /// A node refuses new clients.
    NodeRefusesClients,
    /// An unfinished restore keeps clients out of a virtual host.
    RestoreUnfinished,
    /// A virtual host or a user is at a limit.
    LimitReached,
    /// An operator has paused a queue's deliveries.
    QueuePaused,
    /// A queue has consumers and messages, and delivers none.
    QueueStalled,
    /// A shovel has failed.
    ShovelDown,
    /// A shovel holds messages that its destination does not take.
    ShovelBlocked,
    /// Clients are refused again and again.
    ClientsRefused,
    /// Clients wait for a node without progress.
    ClientsWaiting,
    /// A page of any site can log in as `guest` over a WebSocket.
    WebsocketOpen,
    /// A failing message blocks the other messages of its key.
    KeyBlocked,
    /// A queue's index of message keys is at its memory limit.
    KeyIndexFull,
    /// A service takes calls and does not answer them in time.
    CallsUnanswered,
    /// A service answers most calls with an error.
    CallsFailing,
    /// An OpenStack agent no longer consumes from the queues of its host.
    AgentDeparted,
    /// A queue expires or drops messages, and no dead-letter exchange gets them.
    MessagesDiscarded,
    /// Queues or exchanges have a misspelled argument.
    UnknownArgument,
    /// The cluster has two nodes, so it survives the loss of neither.
    TwoNodes,
}

/// A command that ends a finding by destroying something. It is never the first advice.
#[derive(Debug, Clone, Serialize)]
pub struct LastResort {
    /// What the command destroys.
    pub warning: String,
    /// The shell command.
    pub command: String,
}

/// One thing that is wrong. Names in the texts have their control characters escaped.
#[derive(Debug, Clone, Serialize)]
pub struct Finding {
    /// The type of the finding.
    pub kind: Kind,
    /// How urgent it is.
    pub severity: Severity,
    /// What is wrong, in one line.
    pub summary: String,
    /// The measurements behind it.
    pub evidence: Vec<String>,
    /// What to do, and what the command does.
    pub advice: String,
    /// A shell command that fixes the problem, or shows more if only a client or the host can fix
    /// it. It destroys nothing. `None` if a name in it contains a NUL byte.
    pub command: Option<String>,
    /// What to do if the advice cannot be followed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_resort: Option<LastResort>,
    /// The number of findings that this one stands for.
    pub count: usize,
    /// The node that it is about.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The virtual host that it is about.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vhost: Option<String>,
    /// The queue that it is about.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue: Option<String>,
    /// The connection that it is about.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connection: Option<String>,
    /// The host of the client that it is about.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) host: Option<String>,
    /// The findings that this one has caused, worst first. They have no effects of their own.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) effects: Vec<Finding>,
    /// Further findings of this kind, which need the same remedy and are not its effects.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) similar: Vec<Finding>,
    /// The further queues that it is about.
    #[serde(skip)]
    pub(crate) further_queues: Vec<String>,
    /// The findings that may have caused it, the likeliest first.
    #[serde(skip)]
    pub(crate) suspects: Vec<Suspect>,
    /// Whom it harms now.
    #[serde(skip)]
    pub(crate) harm: Harm,
    /// The calls that went wrong within the window because of it.
    #[serde(skip)]
    pub(crate) calls: u64,
    /// A command that [`Finding::locate`] puts before `command`.
    #[serde(skip)]
    prelude: Option<String>,
    /// The commands that [`Finding::locate`] appends to that of the last resort.
    #[serde(skip)]
    pub(crate) further_resorts: Vec<String>,
    /// Names the object in a finding that stands for several.
    #[serde(skip)]
    pub(crate) subject: String,
    /// Orders the findings of one kind and severity, highest first.
    #[serde(skip)]
    pub(crate) weight: u64,
}

impl Finding {
    /// A finding whose summary is `subject` followed by `predicate`.
    pub(crate) fn new(kind: Kind, severity: Severity, subject: String, predicate: &str) -> Finding {
        Finding {
            kind,
            severity,
            summary: format!("{subject} {predicate}"),
            evidence: Vec::new(),
            advice: String::new(),
            command: None,
            last_resort: None,
            count: 1,
            node: None,
            vhost: None,
            queue: None,
            connection: None,
            host: None,
            effects: Vec::new(),
            similar: Vec::new(),
            further_queues: Vec::new(),
            suspects: Vec::new(),
            harm: Harm::of(kind),
            calls: 0,
            prelude: None,
            further_resorts: Vec::new(),
            subject,
            weight: 0,
        }
    }

    /// Adds evidence.
    pub(crate) fn because(mut self, evidence: impl Into<Option<String>>) -> Finding {
        self.evidence.extend(evidence.into());
        self
    }

    /// Sets the advice and the command.
    pub(crate) fn fix(mut self, advice: impl Into<String>, command: Option<String>) -> Finding {
        (self.advice, self.command) = (advice.into(), command);
        self
    }

    /// Sets a command that has to succeed before that of [`Finding::fix`].
    pub(crate) fn after(self, prelude: Option<String>) -> Finding {
        Finding { prelude, ..self }
    }

    /// Completes the commands for the place where the node runs.
    pub(crate) fn locate(&mut self, deployment: &Deployment) {
        for nested in self.effects.iter_mut().chain(&mut self.similar) {
            nested.locate(deployment);
        }
        if let Some(command) = &mut self.command {
            *command = deployment.locate(command);
            if let Some(prelude) = self.prelude.take() {
                *command = format!("{} && {command}", deployment.locate(&prelude));
            }
        }
        if let Some(LastResort { command, .. }) = &mut self.last_resort {
            *command = deployment.locate(command);
            for further in self.further_resorts.drain(..) {
                *command += &format!(" && {}", deployment.locate(&further));
            }
        }
    }

    /// Sets the last resort. `loss` completes the sentence "This command …".
    pub(crate) fn or_destroy(mut self, loss: &str, command: Option<String>) -> Finding {
        let warning = format!("Last resort: this command {loss}.");
        self.last_resort = command.map(|command| LastResort { warning, command });
        self
    }

    /// Sets the rank among findings of the same kind and severity.
    pub(crate) fn weighing(self, weight: u64) -> Finding {
        Finding { weight, ..self }
    }

    /// Names a finding that may have caused this one.
    pub(crate) fn suspecting(mut self, suspect: impl Into<Option<Suspect>>) -> Finding {
        self.suspects.extend(suspect.into());
        self
    }

    /// Whether the finding is of this type.
    pub(crate) fn is(&self, kind: Kind) -> bool {
        self.kind == kind
    }

    /// The names of all queues that the finding is about.
    pub(crate) fn queues(&self) -> impl Iterator<Item = &String> {
        self.queue.iter().chain(&self.further_queues)
    }

    fn write(&self, f: &mut fmt::Formatter<'_>, indent: &str) -> fmt::Result {
        for line in self.evidence.iter().chain([&self.advice]) {
            writeln!(f, "{indent}{line}")?;
        }
        if let Some(command) = &self.command {
            writeln!(f, "{indent}$ {command}")?;
        }
        if let Some(LastResort { warning, command }) = &self.last_resort {
            writeln!(f, "{indent}{warning}\n{indent}$ {command}")?;
        }
        Ok(())
    }
}

/// Everything that is wrong.
#[derive(Debug, Clone, Serialize)]
pub struct Diagnosis {
    /// `ok`, or the severity of the worst finding.
    pub result: &'static str,
    /// The length of the window.
    pub window_seconds: u64,
    /// The findings, worst first.
    pub findings: Vec<Finding>,
    /// What could not be checked.
    pub notes: Vec<String>,
}

impl Severity {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Severity::Notice => "notice",
            Severity::Warning => "warning",
            Severity::Serious => "serious",
        }
    }
}

impl Diagnosis {
    /// `findings` are sorted worst first.
    pub(crate) fn new(
        findings: Vec<Finding>,
        window_seconds: u64,
        notes: Vec<String>,
    ) -> Diagnosis {
        Diagnosis {
            result: findings.first().map_or("ok", |f| f.severity.as_str()),
            window_seconds,
            findings,
            notes,
        }
    }
}

impl fmt::Display for Diagnosis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for finding in &self.findings {
            let severity = finding.severity.as_str().to_uppercase();
            writeln!(f, "{severity:<8} {}", finding.summary)?;
            finding.write(f, "         ")?;
            for effect in &finding.effects {
                writeln!(f, "         Effect: {}", effect.summary)?;
                // Only a remedy that the cause does not offer is worth further lines.
                let has_remedy = effect.last_resort.is_some()
                    || effect.connection.is_some() && effect.command.is_some();
                if has_remedy && !effect.is(finding.kind) {
                    effect.write(f, "                 ")?;
                }
            }
            for similar in &finding.similar {
                writeln!(f, "         Likewise: {}", similar.summary)?;
                for effect in &similar.effects {
                    writeln!(f, "                 Effect: {}", effect.summary)?;
                }
            }
            writeln!(f)?;
        }
        for note in &self.notes {
            writeln!(f, "Not checked: {note}")?;
        }
        let count = |severity| {
            let findings = self.findings.iter().filter(|f| f.severity == severity);
            findings.map(|finding| finding.count as u64).sum()
        };
        if self.findings.is_empty() {
            writeln!(f, "No problems found.")
        } else {
            writeln!(
                f,
                "{}, {}, {}.",
                counted(count(Severity::Serious), "serious finding"),
                counted(count(Severity::Warning), "warning"),
                counted(count(Severity::Notice), "notice"),
            )
        }
    }
}
