//! `journal members`: lists and changes the members of the cluster.
//!
//! The cluster records a change and then executes it, whether or not this command waits for it.

use std::io::Write;
use std::time::Duration;

use anyhow::bail;
use clap::Subcommand;
use journal_client::{AdminClient, Error, MembershipChange, RecordedMemberChange};
use journal_service::values::duration;
use proto::NodeId;
use proto::tool::JOURNAL_TOOL;
use tokio::time::{Instant, sleep};

use crate::tool::confirm::needs_yes;
use crate::tool::connect::ConnectionFlags;
use crate::tool::exit::UsageError;
use crate::tool::format::TextTable;
use crate::view::{ClusterView, NOT_A_MEMBER};

#[derive(Subcommand)]
#[command(after_help = "\
A node is given by its name, its address or its id (or a unique prefix of the id).

A failed voter is exchanged with a learner automatically, and a node that returns with an empty
data directory under its old name and address is taken in.

To grow a cluster, start the new node with --join, then
  journal members add 10.0.0.4:7400 --wait
  journal members promote n4 --wait
To replace a node by one at another address, start the new node with --join, then
  journal members replace n2 10.0.0.5:7400 --wait")]
pub enum MembersCommand {
    /// List the members
    #[command(after_help = "Example:\n  journal members list --json")]
    List {
        /// Print a JSON array
        #[arg(long)]
        json: bool,
    },
    /// Add a node that was started with --join, as a learner: it gets all entries, but has no vote
    /// yet
    #[command(after_help = "Example:\n  journal members add 10.0.0.4:7400 --wait")]
    Add {
        /// Address at which it listens
        #[arg(value_name = "HOST:PORT")]
        address: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Make a learner a voter, once it has nearly caught up
    #[command(after_help = "Example:\n  journal members promote n4 --wait")]
    Promote {
        node: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Remove a member
    #[command(after_help = "Example:\n  journal members remove n4 --wait --yes")]
    Remove {
        node: String,
        /// Carry out the plan
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        wait: Wait,
    },
    /// Add a new node, and remove the old one once the new one has nearly caught up
    #[command(after_help = "Example:\n  journal members replace n2 10.0.0.5:7400 --wait")]
    Replace {
        old: String,
        /// Address at which the new node listens
        #[arg(value_name = "HOST:PORT")]
        new: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Record the new address of a member, which must answer there already
    #[command(after_help = "Example:\n  journal members set-address n2 10.0.0.7:7400")]
    SetAddress {
        node: String,
        #[arg(value_name = "HOST:PORT")]
        address: String,
    },
}

#[derive(clap::Args)]
pub struct Wait {
    /// Wait until the change is complete
    #[arg(long)]
    wait: bool,
    /// Stop waiting after this time; the change continues
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = duration)]
    wait_timeout: Duration,
}

pub async fn run(connection: &ConnectionFlags, command: MembersCommand) -> anyhow::Result<()> {
    let admin = connection.admin()?;
    // The output refers to the node by the same name, address or id that the operator typed.
    let named = match &command {
        MembersCommand::List { .. } => String::new(),
        MembersCommand::Add { address, .. } => address.clone(),
        MembersCommand::Promote { node, .. }
        | MembersCommand::Remove { node, .. }
        | MembersCommand::SetAddress { node, .. } => node.clone(),
        MembersCommand::Replace { new, .. } => new.clone(),
    };
    let (change, wait) = match command {
        MembersCommand::List { json } => return list(&admin, json).await,
        MembersCommand::Add { address, wait } => {
            (MembershipChange::AddLearner { address }, Some(wait))
        }
        MembersCommand::Promote { node, wait } => {
            let node = find(&admin, &node).await?;
            (MembershipChange::Promote { node }, Some(wait))
        }
        MembersCommand::Remove { node, yes, wait } => {
            let id = find(&admin, &node).await?;
            check_keeps_member(&admin, id).await?;
            if !yes {
                let what = format!(
                    "This removes {node} ({id}) from the cluster; it will no longer serve clients."
                );
                return Err(needs_yes(&what));
            }
            (MembershipChange::Remove { node: id }, Some(wait))
        }
        MembersCommand::Replace { old, new, wait } => (
            MembershipChange::Replace {
                old: find_old(&admin, &old).await?,
                new_address: new,
            },
            Some(wait),
        ),
        MembersCommand::SetAddress { node, address } => (
            MembershipChange::SetAddress {
                node: find(&admin, &node).await?,
                address,
            },
            None,
        ),
    };
    let changed = admin.change_members(change.clone()).await;
    let recorded = changed.map_err(|error| match error {
        Error::Unconfirmed(_) => anyhow::Error::new(error).context(format!(
            "`{JOURNAL_TOOL} status` shows whether the change is in progress"
        )),
        error => error.into(),
    })?;
    println!("{named} ({}): {}", recorded.node, recorded.message);
    match wait {
        Some(wait) if wait.wait => {
            let begun = Instant::now();
            watch(&admin, &recorded, wait.wait_timeout).await?;
            check_outcome(&admin, &change, recorded.node).await?;
            eprintln!("  {:>4} s  done", begun.elapsed().as_secs());
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Checks that `node` has the role that the change asked for. `watch` only shows that the change is
/// no longer in progress, which is also true if another change has undone it.
async fn check_outcome(
    admin: &AdminClient,
    change: &MembershipChange,
    node: NodeId,
) -> anyhow::Result<()> {
    let expected: &[&str] = match change {
        MembershipChange::Promote { .. } => &["voter"],
        MembershipChange::Remove { .. } => &[NOT_A_MEMBER],
        _ => &["voter", "learner"],
    };
    let begun = Instant::now();
    loop {
        let view = ClusterView::collect(admin).await?;
        let listed = view.nodes.iter().find(|it| it.node_id() == Some(node));
        let role = listed.map_or(NOT_A_MEMBER, |it| &it.role);
        if expected.contains(&role) {
            return Ok(());
        }
        // The node that answers may not have applied the end of the change yet.
        if begun.elapsed() > Duration::from_secs(10) {
            bail!("another change has undone this one: the role of {node} is `{role}`");
        }
        sleep(Duration::from_millis(200)).await;
    }
}

/// Refuses to remove a managed node while only such nodes vote, because its program would remove
/// its own member with it.
async fn check_keeps_member(admin: &AdminClient, id: NodeId) -> anyhow::Result<()> {
    let view = ClusterView::collect(admin).await?;
    let is_managed = view
        .nodes
        .iter()
        .any(|node| node.node_id() == Some(id) && node.is_managed);
    if is_managed
        && !view
            .nodes
            .iter()
            .any(|node| node.role == "voter" && !node.is_managed)
    {
        bail!(
            "this node belongs to a member: use `etcdctl member remove`, or first add and promote standalone nodes"
        );
    }
    Ok(())
}

/// Finds a node's id by name, address, id or prefix.
pub async fn find(admin: &AdminClient, query: &str) -> anyhow::Result<NodeId> {
    let view = ClusterView::collect(admin).await?;
    if let Some(id) = view.node(query).and_then(|node| node.node_id()) {
        return Ok(id);
    }
    // Accept a complete id (16 hex digits) even if the view lacks it, so that an operator can name
    // a node that the answering nodes no longer list.
    if query.len() == 16
        && let Ok(id) = query.parse()
    {
        return Ok(id);
    }
    let names: Vec<_> = view.nodes.iter().map(|node| node.name.as_str()).collect();
    let names = names.join(", ");
    Err(UsageError(format!(
        "there is no node `{query}`, or several match (then use the id); known nodes: {names}"
    ))
    .into())
}

/// Finds the node to be replaced. Once the cluster has admitted a node's successor, two members
/// have its name, and the name means the one that does not answer.
async fn find_old(admin: &AdminClient, query: &str) -> anyhow::Result<NodeId> {
    let view = ClusterView::collect(admin).await?;
    let silent = view
        .nodes
        .iter()
        .filter(|node| node.name == query && !node.answers);
    match silent.filter_map(|node| node.node_id()).collect::<Vec<_>>()[..] {
        [id] => Ok(id),
        _ => find(admin, query).await,
    }
}

async fn list(admin: &AdminClient, json: bool) -> anyhow::Result<()> {
    let view = ClusterView::collect(admin).await?;
    let mut out = std::io::stdout().lock();
    if json {
        let list: Vec<_> = view
            .nodes
            .iter()
            .map(|node| {
                serde_json::json!({
                    "id": node.id, "name": node.name, "address": node.address, "role": node.role,
                    "zone": node.zone, "answers": node.answers, "ready": node.ready,
                })
            })
            .collect();
        writeln!(out, "{}", serde_json::to_string_pretty(&list)?)?;
        return Ok(());
    }
    let mut table = TextTable::new(&["NODE", "ID", "ADDRESS", "ZONE", "ROLE", "STATE"]);
    for node in &view.nodes {
        let state = match (node.answers, node.ready) {
            _ if node.removed => "removed",
            (false, _) => "unreachable",
            (true, false) => "not ready",
            (true, true) => "ready",
        };
        table.row(vec![
            node.name.clone(),
            node.id.clone().unwrap_or_else(|| "-".into()),
            node.address.clone(),
            if node.zone.is_empty() {
                "-".into()
            } else {
                node.zone.clone()
            },
            node.role.clone(),
            state.into(),
        ]);
    }
    for line in table.lines() {
        writeln!(out, "{line}")?;
    }
    if let Some(change) = view.change {
        writeln!(out, "\nin progress: {change}")?;
    }
    Ok(())
}

/// Waits until the change is over, and prints what remains to be done whenever that changes.
async fn watch(
    admin: &AdminClient,
    change: &RecordedMemberChange,
    timeout: Duration,
) -> anyhow::Result<()> {
    let begun = Instant::now();
    let mut printed = String::new();
    let mut error = None;
    loop {
        if begun.elapsed() > timeout {
            match error {
                Some(why) => bail!("no progress report after {} s: {why}", timeout.as_secs()),
                None => bail!(
                    "stopped waiting after {} s; the change continues: {printed}",
                    timeout.as_secs()
                ),
            }
        }
        sleep(Duration::from_millis(200)).await;
        let remaining = admin.remaining(change).await;
        error = remaining.as_ref().err().map(ToString::to_string);
        match remaining {
            Ok(Some(remaining)) if remaining != printed => {
                eprintln!("  {:>4} s  {remaining}", begun.elapsed().as_secs());
                printed = remaining;
            }
            Ok(None) => return Ok(()),
            // Keep polling after an error, too. An election can cause errors for a moment, but the
            // change continues.
            Ok(Some(_)) | Err(_) => {}
        }
    }
}
