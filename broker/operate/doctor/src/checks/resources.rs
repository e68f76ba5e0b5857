//! The evidence and the advice for a node that lacks memory, disk space or file descriptors.

use super::nodes::on;
use crate::diagnosis::Finding;
use crate::facts::{Facts, Level, Node};
use crate::shell::ctl;
use crate::text::bytes;

/// No advice lowers the limit on free disk space below this.
const DISK_LIMIT_MIN: u64 = 256 << 20;
/// No advice sets a lower memory limit than this.
const MEMORY_LIMIT_MIN: u64 = 256 << 20;

pub(super) fn low_on_memory(finding: Finding, facts: &Facts, node: &Node) -> Finding {
    let (used, limit) = (bytes(node.memory.now), bytes(node.memory.limit));
    let Level {
        now,
        limit: most,
        alarm,
    } = node.memory;
    let reason = if most == 0 {
        Some("An operator has set a memory watermark of 0, which always blocks publishers.")
    } else if alarm && now <= most {
        Some(
            "More than that was in use at the node's last check. The alarm ends if the use stays \
             lower.",
        )
    } else {
        (!alarm).then_some("This warning begins at 90 % of that limit.")
    };
    let finding = finding
        .because(format!(
            "Memory in use: {used}. Publishers are blocked above {limit}."
        ))
        .because(reason.map(str::to_owned));
    let machine = facts
        .services
        .get(&node.name)
        .map_or(0, |it| it.machine_bytes);
    let raised = node.memory.now.saturating_mul(2).max(MEMORY_LIMIT_MIN);
    if raised > machine / 10 * 6 {
        let advice = "This command shows what uses the memory. Close idle connections, or give the \
                      host more memory.";
        return finding.fix(advice, on(node, "memory_breakdown"));
    }
    let advice = format!(
        "memory_breakdown shows what uses the memory. If the host can spare {} of its {}, this \
         command raises the limit until the node restarts.",
        bytes(raised),
        bytes(machine)
    );
    finding.fix(
        advice,
        on(
            node,
            &format!("set_vm_memory_high_watermark absolute {raised}"),
        ),
    )
}

pub(super) fn low_on_disk(finding: Finding, facts: &Facts, node: &Node) -> Finding {
    let (free, limit) = (bytes(node.disk_free.now), bytes(node.disk_free.limit));
    let finding = finding.because(format!(
        "Free disk space: {free}. The alarm is raised below {limit}."
    ));
    let starved = node.probe.as_ref().and_then(|probe| probe.starved_of_bytes);
    let reason = match starved {
        Some(segment_bytes) => Some(format!(
            "The alarm is also raised while the journal cannot allocate its next segment of {}, \
             or has used its reserve. That is the case now. The node's log has the file system's \
             error, which can also be a quota or a lack of inodes.",
            bytes(segment_bytes)
        )),
        None if !node.disk_free.alarm => {
            Some("This warning begins at twice that limit.".to_owned())
        }
        None if node.disk_free.now >= node.disk_free.limit => Some(
            "At the node's last check less was free, or its journal could not allocate a segment."
                .to_owned(),
        ),
        None => None,
    };
    let finding = finding.because(reason);
    let sizes = facts
        .queues
        .iter()
        .map(|queue| (queue.ready_bytes + queue.unacked_bytes, queue));
    let largest = sizes
        .filter(|(size, _)| *size > 0)
        .max_by_key(|(size, _)| *size);
    let finding = finding.because(largest.map(|(size, queue)| {
        format!(
            "The largest queue is {}, with {}.",
            super::queues::name(queue),
            bytes(size)
        )
    }));
    let finding = super::dead_letters::with_space_holders(finding, facts, None);
    let vhost = largest.map(|(_, queue)| ("vhost", queue.vhost.as_str()));
    let advice = "Free space on its disk, or consume the largest queues.";
    match node.disk_free.now / 4 {
        // A lower limit gives the journal no space.
        lowered @ DISK_LIMIT_MIN.. if starved.is_none() && lowered < node.disk_free.limit => {
            finding.fix(
                format!(
                    "{advice} Meanwhile, this command lowers the limit until the node restarts."
                ),
                on(node, &format!("set_disk_free_limit {lowered}")),
            )
        }
        _ => finding.fix(advice, ctl("list_queues name message_bytes", vhost, &[])),
    }
}

pub(super) fn low_on_descriptors(finding: Finding, facts: &Facts, node: &Node) -> Finding {
    let Level { now, limit, .. } = node.descriptors;
    let finding = finding.because(format!(
        "Open file descriptors: {now} of {limit}. Some are reserved for the node's own files."
    ));
    let service = facts.services.get(&node.name);
    let refusing = service
        .map(|service| service.client_descriptors)
        .filter(|count| *count > 0);
    let finding = finding
        .because(refusing.map(|count| format!("New clients are refused once {count} are open.")));
    let setting = facts.deployment.descriptor_setting();
    let advice = format!("Look for a client that leaks connections, or raise {setting}.");
    let raised = limit.max(now).max(512).saturating_mul(2);
    match service.filter(|_| !facts.deployment.is_in_container()) {
        Some(service) => finding.fix(
            format!("{advice} To raise the limit at once, run this as root where the node runs."),
            Some(format!(
                "prlimit --pid {} --nofile={raised}",
                service.os_pid
            )),
        ),
        None => finding.fix(advice, ctl("list_connections user peer_host", None, &[])),
    }
}
