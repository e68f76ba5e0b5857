//! Starts a replay, move, copy or delete on the node, and follows it to its end.

use std::time::Duration;

use serde_json::{Value, json};

use super::show::plain;
use super::{CANCELLED, Result, Tool, catch_interrupts, is_interrupted, items, number};
use crate::messages::counted;
use crate::protocol::{Failure, exit};

const POLL_INTERVAL_MAX: Duration = Duration::from_millis(200);

/// What a job has done, or would do.
fn outcome(job: &Value) -> String {
    let (action, matched) = (
        plain(&job["action"]),
        counted(number(&job["matched"]), "message"),
    );
    if job["dry_run"] == true {
        let lists = [("sources", "from"), ("destinations", "to")].into_iter();
        let queues = lists.flat_map(|(list, direction)| {
            let queues = job[list].as_object().into_iter().flatten();
            queues.map(move |(name, count)| {
                let name = crate::format::escaped(name);
                format!("\n  {count} {direction} queue '{name}'")
            })
        });
        let unacked = job["unacknowledged"].as_u64().filter(|_| action != "copy");
        let unacked = unacked.map(|count| {
            format!("\n  Consumers have {count} unacknowledged, which stay unless they come back.")
        });
        return format!(
            "Would {action} {matched}.{}",
            String::from_iter(queues.chain(unacked))
        );
    }
    let verb = match &*action {
        "replay" => "Replayed",
        "move" => "Moved",
        "copy" => "Copied",
        _ => "Deleted",
    };
    match (job["done"] == job["matched"], job["state"] == "done") {
        (true, _) => format!("{verb} {matched}."),
        (_, true) => format!(
            "{verb} {} of {matched}; the others had left the queue.",
            job["done"]
        ),
        _ => format!("{verb} {} of {matched}.", job["done"]),
    }
}

impl Tool<'_> {
    pub(super) fn run_job(&mut self, action: &str) -> Result {
        let mut order = json!({
            "action": action, "filter": self.filter()?, "limit": self.count("limit"),
            "rate": self.count("rate"), "dry_run": self.matches.get_flag("dry-run"),
        });
        if matches!(action, "move" | "copy") {
            order["destination"] = json!({
                "queue": self.text("to"), "exchange": self.text("to-exchange"),
                "routing_key": self.text("to-routing-key"),
            });
        }
        if let Some(plan) = self.text("plan") {
            order["plan"] = plan.into();
        }
        if action != "delete" {
            self.pass_allow_drops(&mut order);
        }
        catch_interrupts()?;
        let is_detached = self.matches.get_flag("detach");
        self.is_attending = !is_detached;
        let mut job = self.call("start", &order)?;
        if !is_detached {
            job = self.follow(job)?;
        }
        if self.matches.get_flag("json") {
            self.print(&format!("{job}\n"))?;
        } else if is_detached {
            self.print(&(plain(&job["id"]) + "\n"))?;
        } else if job["state"] == "done" || job["done"] != 0 {
            self.print(&(outcome(&job) + "\n"))?;
        }
        match job["state"].as_str() {
            Some("failed") if job["outdated"] == true => {
                Err(Failure::new(exit::TEMPORARY, plain(&job["error"])))
            }
            Some("failed") => Err(Failure::new(exit::UNAVAILABLE, plain(&job["error"]))),
            Some("cancelled") => Err(Failure::plain(CANCELLED, "The job was cancelled.")),
            _ => Ok(()),
        }
    }

    /// Polls a job until it has ended. An interrupt cancels it.
    fn follow(&mut self, mut job: Value) -> Result<Value> {
        let (mut pause, mut has_cancelled) = (Duration::from_millis(5), false);
        while job["ended_at"].is_null() {
            if pause == POLL_INTERVAL_MAX {
                let (activity, done, total) = if job["state"] == "checking" {
                    ("Checking", "scanned", "total")
                } else {
                    ("Done", "done", "matched")
                };
                self.progress
                    .update(activity, number(&job[done]), number(&job[total]));
            }
            std::thread::sleep(pause);
            pause = (2 * pause).min(POLL_INTERVAL_MAX);
            let cancels = is_interrupted() && !std::mem::replace(&mut has_cancelled, true);
            job = self
                .call(if cancels { "cancel" } else { "job" }, &job["id"])
                .map_err(|failure| {
                    let advice =
                        "If `leveret messages jobs` does not list it, run this command again.";
                    Failure::plain(
                        failure.code,
                        format!(
                            "{}\nJob {} may still run, or resume by itself. {advice}",
                            failure.text,
                            plain(&job["id"])
                        ),
                    )
                })?;
        }
        Ok(job)
    }

    pub(super) fn cancel(&mut self) -> Result {
        let job = self.call("cancel", &json!(self.text("job")))?;
        let job = self.follow(job)?;
        self.print(&format!(
            "Job {}: {}. {}\n",
            plain(&job["id"]),
            plain(&job["state"]),
            outcome(&job)
        ))
    }

    pub(super) fn list_jobs(&self) -> Result {
        let jobs = self.call("jobs", &Value::Null)?;
        if items(&jobs).is_empty() {
            self.progress.line("The queue has no recent jobs.");
        }
        self.print_rows(
            items(&jobs),
            &[
                "id",
                "action",
                "dry_run",
                "state",
                "done",
                "matched",
                "user",
                "started_at",
                "error",
            ],
        )
    }
}
