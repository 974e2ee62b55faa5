//! `journal status`: the cluster at a glance.

use std::io::Write;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::bail;
use proto::tool::TOOL;

use crate::tool::checkpoints;
use crate::tool::connect::ConnectionFlags;
use crate::tool::format::{TextTable, age, bytes, count, generation, limits, millis, plural};
use crate::view::{ClusterView, JournalView, NodeView, OutageCause, StatusVerdict};

/// How long a step of automatic exchange is shown. A week leaves time to look at its ticket.
const STEP_SHOWN: Duration = Duration::from_secs(7 * 86_400);

#[derive(clap::Args)]
#[command(after_help = "\
The first sentence says whether the nodes accept writes, and the lines after it say what to do. It speaks only for the
nodes: `etcd-adapter status` says what clients get.
Times are milliseconds of the last minute: median, 99th percentile, longest. LAG is how far the slowest
follower is behind its leader, in positions. RESTORED is the generation of a journal: the time of its
restore. TAIL of a checkpoint is the size of the entries after it, which a reader must replay after loading the
checkpoint. NAME.filling-ID is an unfinished import or restore; NAME.closed-ID was replaced by one.
LIMIT is the age and the size beyond which a journal is trimmed: see `journal retention`.

Examples:
  journal status
  journal status --check || send-alert
  journal status --json | jq '.journals[] | {name, leader, tail}'")]
pub struct Args {
    /// Print one JSON object
    #[arg(long)]
    json: bool,
    /// Exit with code 1 if anything needs attention
    #[arg(long)]
    pub check: bool,
}

pub async fn run(connection: &ConnectionFlags, args: Args) -> anyhow::Result<()> {
    let view = ClusterView::collect(&connection.admin()?).await;
    let mut out = std::io::stdout().lock();
    if let Err(error) = &view
        && !args.json
    {
        let verdict = StatusVerdict::unknown(
            "no node answers",
            "Check that the nodes run, and check their addresses.",
        )
        .with_cause(OutageCause::of_certificate(&format!("{error:#}")));
        writeln!(out, "{}\n{}", verdict.sentence, verdict.advice)?;
    }
    let view = view?;
    if args.json {
        writeln!(out, "{}", serde_json::to_string_pretty(&view)?)?;
    } else {
        for line in lines(&view) {
            writeln!(out, "{line}")?;
        }
    }
    out.flush()?;
    if args.check && !view.is_sound() {
        bail!("{}", view.verdict.sentence);
    }
    Ok(())
}

/// The beginning of every status: the verdict, what to do, and the problems.
pub fn head(view: &ClusterView) -> Vec<String> {
    let mut lines = vec![view.verdict.sentence.clone()];
    lines.extend((!view.verdict.advice.is_empty()).then(|| view.verdict.advice.clone()));
    if !view.problems.is_empty() {
        lines.push(String::new());
        lines.extend(view.problems.iter().map(|problem| format!("! {problem}")));
    }
    lines
}

/// The whole view as text.
pub fn lines(view: &ClusterView) -> Vec<String> {
    let mut lines = head(view);
    let scope =
        format!("This speaks only for the nodes. `{TOOL} status` says what etcd's clients get.");
    lines.extend([String::new(), scope, summary(view), String::new()]);
    lines.extend(nodes(&view.nodes).lines());
    if !view.journals.is_empty() {
        lines.push(String::new());
        lines.extend(journals(&view.journals).lines());
    }
    let checkpoints = checkpoints::lines(&view.journals);
    if !checkpoints.is_empty() {
        lines.push(String::new());
        lines.extend(checkpoints);
    }
    let reaches = reaches(&view.journals);
    if !reaches.is_empty() {
        lines.push(String::new());
        lines.extend(reaches);
    }
    for node in view.nodes.iter().filter(|node| !node.retired.is_empty()) {
        lines.push(String::new());
        lines.extend(
            node.retired
                .iter()
                .map(|path| format!("retired data of a lost cluster on {}: {path}", node.name)),
        );
    }
    let since_ms = UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .saturating_sub(STEP_SHOWN)
        .as_millis() as u64;
    let mut steps = view
        .steps
        .iter()
        .filter(|step| step.time_ms >= since_ms)
        .peekable();
    if steps.peek().is_some() {
        lines.push(String::new());
        lines.extend(steps.map(|step| format!("{} {}", generation(step.time_ms), step.text)));
    }
    if let Some(change) = &view.change {
        lines.extend([String::new(), format!("in progress: {change}")]);
    }
    lines
}

/// How far back the history of each journal of adapters reaches, as sentences.
pub fn reaches(journals: &[JournalView]) -> Vec<String> {
    let now_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
    let sentence = |journal: &JournalView| {
        Some(format!(
            "The history of {} reaches back {}, and takes up to {} on a node.",
            journal.name,
            age(now_ms.saturating_sub(journal.history_from_ms?)),
            bytes(journal.history_bytes)
        ))
    };
    journals.iter().filter_map(sentence).collect()
}

/// A summary in one line.
fn summary(view: &ClusterView) -> String {
    let ready = view.nodes.iter().filter(|node| node.ready).count();
    let journals = view
        .journals
        .iter()
        .filter(|journal| journal.id != 0)
        .count();
    let cluster = if view.cluster_id.is_empty() {
        "no cluster yet"
    } else {
        &view.cluster_id
    };
    format!(
        "cluster {cluster} at level {}: {}, {ready} ready, {}, {}",
        view.level,
        plural(view.nodes.len(), "node"),
        plural(journals, "journal"),
        if view.problems.is_empty() {
            "no problems".into()
        } else {
            plural(view.problems.len(), "problem")
        }
    )
}

pub fn nodes(nodes: &[NodeView]) -> TextTable {
    let mut table = TextTable::new(&[
        "NODE",
        "ID",
        "ADDRESS",
        "ROLE",
        "STATE",
        ">LEADS",
        ">JOURNALS",
        ">FREE",
        "SPACE",
        "DISK",
        ">SYNC p50",
        ">p99",
        ">max",
        ">UP",
    ]);
    for node in nodes {
        let state = match node {
            node if !node.answers => "unreachable",
            node if node.removed => "removed",
            node if !node.live => "dead",
            node if !node.ready => "not ready",
            _ => "ready",
        };
        let mut row = vec![
            node.name.clone(),
            node.id.clone().unwrap_or_else(|| "-".into()),
            node.address.clone(),
            node.role.clone(),
            state.into(),
            if node.answers {
                node.leads.to_string()
            } else {
                "-".into()
            },
        ];
        match &node.disk {
            Some(disk) => row.extend([
                bytes(disk.journal_bytes),
                bytes(disk.free_bytes),
                space(node, &disk.space_level),
                disk.health.clone(),
                millis(disk.sync_p50_us),
                millis(disk.sync_p99_us),
                millis(disk.sync_max_us),
            ]),
            None => row.extend(std::iter::repeat_n("-".to_owned(), 7)),
        }
        row.push(if node.answers {
            age(node.uptime_ms)
        } else {
            "-".into()
        });
        table.row(row);
    }
    table
}

/// The space level, unless inodes are short although bytes are not.
fn space(node: &NodeView, space_level: &str) -> String {
    let text = if node.lacks_inodes() {
        "no inodes"
    } else {
        space_level
    };
    text.to_owned()
}

pub fn journals(journals: &[JournalView]) -> TextTable {
    let mut table = TextTable::new(&[
        "JOURNAL", ">ID", "RESTORED", "POLICY", "LEADER", ">TERM", ">START", ">TAIL", ">LAG",
        ">DISK", ">QUOTA", "LIMIT", "VOTERS",
    ]);
    for journal in journals {
        table.row(vec![
            journal.name.clone(),
            journal.id.to_string(),
            generation(journal.generation),
            journal.policy.clone(),
            journal.leader.clone().unwrap_or_else(|| "none".into()),
            journal.term.to_string(),
            count(journal.start),
            count(journal.tail),
            lag(journal),
            bytes(journal.disk_bytes),
            if journal.quota_bytes == 0 {
                "-".into()
            } else {
                bytes(journal.quota_bytes)
            },
            limits(journal.max_age_seconds, journal.max_size_bytes),
            members(journal),
        ]);
    }
    table
}

/// The lag and name of the slowest follower.
fn lag(journal: &JournalView) -> String {
    match journal
        .peers
        .iter()
        .max_by_key(|peer| (!peer.connected, peer.lag))
    {
        _ if journal.leader.is_none() => "unknown".into(),
        Some(peer) if !peer.connected => format!("unknown ({})", peer.name),
        Some(peer) if peer.lag > 0 => format!("{} ({})", count(peer.lag), peer.name),
        Some(_) => "0".into(),
        None => "-".into(),
    }
}

fn members(journal: &JournalView) -> String {
    let mut text = journal.voters.join(" ");
    if !journal.learners.is_empty() {
        text.push_str(&format!(" + {}", journal.learners.join(" ")));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::FollowerView;

    #[test]
    fn the_slowest_follower_is_named() {
        let peer = |name: &str, lag| FollowerView {
            name: name.into(),
            lag,
            connected: true,
            ..FollowerView::default()
        };
        let mut journal = JournalView {
            peers: vec![peer("n2", 3), peer("n3", 1_200)],
            ..JournalView::default()
        };
        assert_eq!(lag(&journal), "unknown");
        journal.leader = Some("n1".into());
        assert_eq!(lag(&journal), "1,200 (n3)");
        journal.peers = vec![peer("n2", 0)];
        assert_eq!(lag(&journal), "0");
        journal.peers.push(FollowerView {
            connected: false,
            ..peer("n3", 0)
        });
        assert_eq!(lag(&journal), "unknown (n3)");
    }

    #[test]
    fn an_unreachable_node_is_listed() {
        let view = ClusterView {
            nodes: vec![NodeView {
                name: "n1".into(),
                address: "h:1".into(),
                role: "voter".into(),
                ..NodeView::default()
            }],
            problems: vec!["n1 does not answer: no connection".into()],
            ..ClusterView::default()
        };
        let text = lines(&view).join("\n");
        assert!(
            text.contains("unreachable") && text.contains("! n1 does not answer"),
            "{text}"
        );
    }
}
