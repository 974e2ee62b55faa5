//! `journal create|delete|list|quota`: manages the list of journals.

use std::io::Write;

use crate::view::{ClusterView, JournalState, JournalView};
use anyhow::{Context, bail};
use clap::ValueEnum;
use journal_client::{AdminClient, JournalInfo, JournalStage, NewJournal, Retention, TrimPolicy};
use journal_service::values::size;
use proto::JournalName;
use proto::tool::JOURNAL_TOOL;

use crate::tool::confirm::needs_yes;
use crate::tool::connect::ConnectionFlags;
use crate::tool::format::{TextTable, bytes, generation, limits};
use crate::tool::retention::{RetentionFlags, keeps};

#[derive(clap::Args)]
#[command(after_help = "\
Creating a journal that exists with the same policy succeeds, so scripts can repeat the command.

Examples:
  journal create audit
  journal create audit --quota 10GiB
  journal create audit --max-age 30d --max-size 10GiB
  journal create kubernetes --policy checkpointed")]
pub struct CreateArgs {
    /// Up to 64 characters of a-z 0-9 - _ .
    name: JournalName,
    /// Who may trim it
    #[arg(long, value_enum, default_value_t = Policy::Free)]
    policy: Policy,
    /// Limit on each node's disk, at least two segments; 0 means unlimited
    #[arg(long, value_name = "SIZE", value_parser = size::<u64>, default_value = "0")]
    quota: u64,
    #[command(flatten)]
    limits: RetentionFlags,
    /// Fail if it exists already
    #[arg(long)]
    new: bool,
}

#[derive(Clone, Copy, ValueEnum)]
enum Policy {
    /// Trimmed by any client with the right to trim: queues, audit logs
    Free,
    /// Trimmed only below a registered checkpoint; reserved for adapters
    Checkpointed,
}

#[derive(clap::Args)]
#[command(after_help = "\
A journal is in use while a client follows it, and for a minute after an append.

Examples:
  journal delete audit --yes
  journal delete kubernetes.closed-7 --yes  # the journal that a restore has replaced")]
pub struct DeleteArgs {
    name: JournalName,
    /// Carry out the plan
    #[arg(long)]
    yes: bool,
    /// Delete it even if it is in use
    #[arg(long)]
    force: bool,
}

#[derive(clap::Args)]
#[command(after_help = "Example:\n  journal list --json | jq -r '.[].name'")]
pub struct ListArgs {
    /// Print a JSON array
    #[arg(long)]
    json: bool,
}

#[derive(clap::Args)]
#[command(after_help = "\
Examples:
  journal quota audit
  journal quota audit 20GiB
  journal quota audit 0          # unlimited")]
pub struct QuotaArgs {
    name: JournalName,
    /// The new quota; without it, the current quota is shown
    #[arg(value_name = "SIZE", value_parser = size::<u64>)]
    size: Option<u64>,
}

pub async fn create(connection: &ConnectionFlags, args: CreateArgs) -> anyhow::Result<()> {
    let policy = match args.policy {
        Policy::Free => TrimPolicy::Free,
        Policy::Checkpointed => TrimPolicy::Checkpointed,
    };
    let retention = args.limits.over(Retention::default());
    let wanted = NewJournal {
        quota_bytes: args.quota,
        retention,
        ..NewJournal::new(args.name.clone(), policy)
    };
    let created = connection.admin()?.create_as(&wanted).await;
    let (journal, new) = created.with_context(|| format!("cannot create {}", args.name))?;
    if !new && args.new {
        bail!("{} exists already, with id {}", journal.name, journal.id);
    }
    if args.limits.over(journal.retention) != journal.retention {
        bail!(
            "{0} exists already, and {1}: change that with `{JOURNAL_TOOL} retention {0}`",
            args.name,
            keeps(journal.retention)
        );
    }
    if ![0, journal.quota_bytes].contains(&args.quota) {
        bail!(
            "{0} exists already, without that quota: change it with `{JOURNAL_TOOL} quota {0} SIZE`",
            args.name
        );
    }
    let what = if new { "created" } else { "exists" };
    println!("{what} {} with id {}", journal.name, journal.id);
    if journal.retention != Retention::default() {
        println!("{} {}", journal.name, keeps(journal.retention));
    }
    Ok(())
}

pub async fn delete(connection: &ConnectionFlags, args: DeleteArgs) -> anyhow::Result<()> {
    if !args.yes {
        let what = format!(
            "This permanently deletes {} and all its entries on every node.",
            args.name
        );
        return Err(needs_yes(&what));
    }
    let admin = connection.admin()?;
    if !args.force {
        // Ask all nodes, because each knows only its own readers.
        let view = ClusterView::collect(&admin).await?;
        let id = view
            .journals
            .iter()
            .find(|it| it.name == args.name.as_str())
            .map(|it| it.id);
        for journal in view
            .journals
            .iter()
            .filter(|it| id == Some(it.id) || id == Some(it.parent))
        {
            if let Some(why) = why_kept(journal) {
                bail!(
                    "nothing is deleted, because {} {why}; --force deletes it anyway",
                    journal.name
                );
            }
        }
    }
    let deleted = admin.delete(&args.name).await;
    deleted.with_context(|| format!("cannot delete {}", args.name))?;
    println!("deleted {}", args.name);
    Ok(())
}

/// Why deleting this journal is probably a mistake, as a sentence without its subject.
fn why_kept(journal: &JournalView) -> Option<String> {
    let mut readers: Vec<&str> = journal
        .readers
        .iter()
        .map(|reader| reader.name.as_str())
        .collect();
    readers.dedup();
    match journal.state {
        JournalState::Filling => None,
        _ if !readers.is_empty() => {
            Some(format!("is in use: {} follows it", readers.join(" and ")))
        }
        JournalState::Open if journal.appended_recently => {
            Some("is in use: it was appended to in the last minute".into())
        }
        JournalState::Open if journal.leader.is_none() => {
            Some("has no leader, so its use cannot be checked".into())
        }
        JournalState::AwaitsReplacement => {
            Some("is closed, and its replacement is not published yet".into())
        }
        JournalState::Open | JournalState::Replaced => None,
    }
}

pub async fn list(connection: &ConnectionFlags, args: ListArgs) -> anyhow::Result<()> {
    let journals = connection
        .admin()?
        .list()
        .await
        .context("cannot list the journals")?;
    let mut out = std::io::stdout().lock();
    if args.json {
        let list: Vec<_> = journals.iter().map(json).collect();
        writeln!(out, "{}", serde_json::to_string_pretty(&list)?)?;
        return Ok(());
    }
    let mut table = TextTable::new(&[
        "JOURNAL", ">ID", "POLICY", ">QUOTA", "LIMIT", "LINEAGE", "RESTORED",
    ]);
    for journal in &journals {
        table.row(vec![
            journal.name.clone(),
            journal.id.to_string(),
            policy(journal).into(),
            if journal.quota_bytes == 0 {
                "-".into()
            } else {
                bytes(journal.quota_bytes)
            },
            limits(journal.retention.age_seconds, journal.retention.bytes),
            journal.lineage.to_string(),
            generation(journal.generation),
        ]);
    }
    if table.is_empty() {
        eprintln!("there are no journals; create one with `{JOURNAL_TOOL} create NAME`");
        return Ok(());
    }
    for line in table.lines() {
        writeln!(out, "{line}")?;
    }
    for JournalInfo { name, .. } in journals
        .iter()
        .filter(|journal| journal.stage == JournalStage::Filling)
    {
        eprintln!(
            "{name} is incomplete: run its import or restore again, or `{JOURNAL_TOOL} delete {name}`"
        );
    }
    Ok(())
}

pub async fn quota(connection: &ConnectionFlags, args: QuotaArgs) -> anyhow::Result<()> {
    let admin = connection.admin()?;
    let journal = match args.size {
        Some(size) => {
            let set = admin.set_quota(&args.name, size).await;
            set.with_context(|| format!("cannot set the quota of {}", args.name))?
        }
        None => find(&admin, &args.name).await?,
    };
    match journal.quota_bytes {
        0 => println!("{} has no quota", journal.name),
        quota => println!(
            "{} may take {} ({quota} bytes) on each node",
            journal.name,
            bytes(quota)
        ),
    }
    Ok(())
}

/// The journal that is listed under this name.
pub async fn find(admin: &AdminClient, name: &JournalName) -> anyhow::Result<JournalInfo> {
    let found = admin
        .list()
        .await?
        .into_iter()
        .find(|journal| journal.name == name.as_str());
    found.with_context(|| format!("there is no journal {name}"))
}

fn policy(journal: &JournalInfo) -> &'static str {
    match journal.policy {
        TrimPolicy::Free => "free",
        TrimPolicy::Checkpointed => "checkpointed",
    }
}

fn json(journal: &JournalInfo) -> serde_json::Value {
    serde_json::json!({
        "id": journal.id.0,
        "name": journal.name,
        "policy": policy(journal),
        "quota_bytes": journal.quota_bytes,
        "max_age_seconds": journal.retention.age_seconds,
        "max_size_bytes": journal.retention.bytes,
        "lineage": journal.lineage.to_string(),
        "generation": journal.generation,
        "replaces": journal.replaces.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "stage": match journal.stage {
            JournalStage::Published => "published",
            JournalStage::Filling => "filling",
            JournalStage::Replaced => "replaced",
        },
        "parent": journal.parent.map(|parent| parent.0),
    })
}
