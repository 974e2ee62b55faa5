//! `journal retention`: shows and sets the limits beyond which the nodes trim a journal.

use anyhow::Context;
use journal_client::{Retention, TrimPolicy};
use journal_service::values::{duration, size};
use proto::JournalName;

use crate::tool::confirm::needs_yes;
use crate::tool::connect::ConnectionFlags;
use crate::tool::format::{bytes, period};
use crate::tool::journals::find;

#[derive(clap::Args)]
#[command(after_help = "\
The nodes delete the oldest entries, whether or not they were read. A new or lower limit acts within seconds and cannot
be undone, so it needs --yes. A limit that is not named stays as it is.

Examples:
  journal retention audit
  journal retention audit --max-age 30d --max-size 10GiB --yes
  journal retention audit --max-age none")]
pub struct Args {
    name: JournalName,
    #[command(flatten)]
    limits: RetentionFlags,
    /// Carry out the plan
    #[arg(long)]
    yes: bool,
}

#[derive(clap::Args)]
pub struct RetentionFlags {
    /// Trim the entries that are older than this, such as 12h or 30d; `none` for no limit
    #[arg(long, value_name = "TIME", value_parser = |text: &str| limit(text, |it| Ok(duration(it)?.as_secs())))]
    max_age: Option<u64>,
    /// Trim the oldest entries once the newer ones take this much of a node's disk; `none` for no
    /// limit
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| limit(text, size::<u64>))]
    max_size: Option<u64>,
}

/// Refuses 0, because it may be meant as "keep everything" or as "keep nothing".
fn limit(text: &str, parse: fn(&str) -> Result<u64, String>) -> Result<u64, String> {
    if text == "none" {
        return Ok(0);
    }
    Some(parse(text)?)
        .filter(|limit| *limit > 0)
        .ok_or_else(|| "it would keep nothing: for no limit, write `none`".into())
}

impl RetentionFlags {
    /// The given limits, and those of `present` for the rest.
    pub fn over(&self, present: Retention) -> Retention {
        Retention {
            age_seconds: self.max_age.unwrap_or(present.age_seconds),
            bytes: self.max_size.unwrap_or(present.bytes),
        }
    }
}

/// What a journal with these limits keeps, as a sentence without its subject.
pub fn keeps(retention: Retention) -> String {
    match (retention.age_seconds, retention.bytes) {
        (0, 0) => "has no limit by age or size".into(),
        (age, 0) => format!("keeps only the entries of the last {}", period(age)),
        (0, size) => format!("keeps only the newest {} of entries", bytes(size)),
        (age, size) => format!(
            "keeps only the entries of the last {}, up to {}",
            period(age),
            bytes(size)
        ),
    }
}

pub async fn run(
    connection: &ConnectionFlags,
    Args { name, limits, yes }: Args,
) -> anyhow::Result<()> {
    let admin = connection.admin()?;
    let mut journal = find(&admin, &name).await?;
    let old = journal.retention;
    let new = limits.over(journal.retention);
    let is_lower = |old: u64, new: u64| new > 0 && (old == 0 || new < old);
    let deletes = is_lower(old.age_seconds, new.age_seconds) || is_lower(old.bytes, new.bytes);
    // The nodes refuse a limit for any other policy, so a plan would only mislead.
    if deletes && !yes && journal.policy == TrimPolicy::Free {
        let what = format!(
            "Afterwards {name} {}. All other entries are deleted for good.",
            keeps(new)
        );
        return Err(needs_yes(&what));
    }
    if new != old {
        journal = admin
            .set_retention(&name, new)
            .await
            .with_context(|| format!("cannot set the limits of {name}"))?;
    }
    println!("{name} {}", keeps(journal.retention));
    Ok(())
}
