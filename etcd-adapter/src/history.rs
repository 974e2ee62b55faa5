//! `etcd-adapter history`: shows what has changed, and when. It also has the flags that `undelete`
//! shares with it.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, ensure};
use etcd_recovery::archive::moment::{Moment, time};
use etcd_recovery::archive::store::{Archive, Timeline};
use etcd_recovery::restore::env;
use etcd_recovery::transfer::unless_stopped;
use etcd_recovery::undelete::history::{self, FoundDeletions, KeyEvent};
use etcd_recovery::undelete::{HistorySource, KeySelection, ReplayWindow, printable};
use etcd_server::config::ConfigLoadError;
use journal_server::view::format::plural;
use proto::Position;
use proto::tool::TOOL;
use tokio::sync::mpsc;

use crate::flags::{JournalFlags, WorkDirFlags};
use crate::local::find_nodes;
use crate::places::{JOURNAL_PREFIX, connect, source_of};

/// The most bytes of a key in the name of a file. File systems allow 255 for the whole name.
const FILE_KEY_BYTES_MAX: usize = 200;

pub const CHOOSE_GROUP: &str = "To plan the undelete of one group, add its --at and --until to:";

#[derive(clap::Args)]
#[command(after_help = "\
It changes nothing. At its end, it lists the groups of deletions, and prints the command that undoes one. MANAGER is \
the field manager that wrote a value. Only Kubernetes' audit log names the person, and the client that deleted an object.

Examples:
  etcd-adapter history --namespace shop --deleted --since 10m
  etcd-adapter history --from s3://backup/prod --since '2 days ago' /registry/configmaps/shop/
  etcd-adapter history --from s3://backup/prod --values old --json /registry/configmaps/shop/web")]
pub struct Args {
    #[command(flatten)]
    scope: HistoryScopeFlags,
    /// Show only deletions
    #[arg(long)]
    deleted: bool,
    /// Write each version to a private file in this new directory. For a deletion, that is the last
    /// value
    #[arg(long, value_name = "DIR")]
    values: Option<PathBuf>,
    /// Print one JSON object for each change, and everything else to stderr
    #[arg(long)]
    json: bool,
}

/// Which keys a command is about, and where their past is.
#[derive(clap::Args)]
pub struct HistoryScopeFlags {
    /// Keys, and prefixes that end with a slash
    #[arg(value_name = "KEY")]
    keys: Vec<String>,
    /// Take each KEY as a prefix, even without a slash at its end
    #[arg(long)]
    prefix: bool,
    /// A namespace with its objects
    #[arg(long, short, value_name = "NAME")]
    namespace: Vec<String>,
    /// A CustomResourceDefinition, such as widgets.example.com, with its objects
    #[arg(long, value_name = "NAME")]
    crd: Vec<String>,
    /// The --etcd-prefix of the API servers
    #[arg(long, value_name = "PREFIX", default_value = "/registry")]
    etcd_prefix: String,
    /// An archive, or `journal:NAME` for a running or closed journal. `undelete` also takes a
    /// snapshot file [default: the journal that --journal names]
    #[arg(long, value_name = "PLACE")]
    from: Option<String>,
    /// The timeline, if the archive has several: see `archive list` [default: the latest one]
    #[arg(long)]
    pub timeline: Option<String>,
    /// Look at the changes after this moment: `2 hours ago`, `2026-12-24 14:03` (UTC), or a
    /// position [default: all of a journal, and an archive since its second-newest checkpoint]
    #[arg(long, value_name = "MOMENT", value_parser = Moment::since)]
    pub since: Option<Moment>,
    #[command(flatten)]
    pub work: WorkDirFlags,
    #[command(flatten)]
    pub journal: JournalFlags,
}

pub fn usage(problem: impl ToString) -> anyhow::Error {
    ConfigLoadError::Invalid(vec![problem.to_string()]).into()
}

impl HistoryScopeFlags {
    pub fn selection(&self) -> anyhow::Result<KeySelection> {
        KeySelection::new(
            &self.etcd_prefix,
            &self.namespace,
            &self.crd,
            &self.keys,
            self.prefix,
        )
        .map_err(usage)
    }

    /// The snapshot file, if `--from` names one.
    pub fn snapshot(&self) -> Option<&Path> {
        let from = self.from.as_deref().map(Path::new);
        from.filter(|path| path.is_file())
    }

    /// `moment` chooses among the timelines of an archive.
    pub async fn open(&self, moment: Moment) -> anyhow::Result<HistorySource> {
        let from = self
            .from
            .as_deref()
            .map(|from| source_of(from, &self.journal));
        let from = from.transpose()?;
        let name = match from
            .as_deref()
            .map(|from| (from, from.strip_prefix(JOURNAL_PREFIX)))
        {
            Some((archive, None)) => {
                let name = self.journal.journal().ok().map(|journal| journal.name);
                let timeline = self.timeline.as_deref();
                let name = name.as_ref().map(|name| name.as_str());
                return HistorySource::of_archive(
                    open_archive(archive).await?,
                    timeline,
                    name,
                    moment,
                )
                .await;
            }
            _ if self.timeline.is_some() => {
                return Err(usage("--timeline needs an archive as --from"));
            }
            Some((_, Some(name))) => name.parse()?,
            None => self.journal.journal()?.name,
        };
        let journal = connect(&self.journal.journal()?)?.journal(&name).await.with_context(|| {
            format!("cannot read the journal `{name}`: check --journal-endpoints and the --journal-*-file flags")
        })?;
        HistorySource::of_journal(Arc::new(journal.with_history())).await
    }

    /// Says how far back a replay of this window reads. A day of a busy cluster takes long, so the
    /// operator must learn of `--since` before the replay begins.
    pub fn announce(&self, window: ReplayWindow) -> String {
        let advice = if self.since.is_none() {
            " If that takes too long, shorten it with --since, such as `--since 1h`."
        } else {
            ""
        };
        format!("Reading the changes since {}.{advice}", window.start)
    }
}

/// Opens an archive that must exist already.
async fn open_archive(place: &str) -> anyhow::Result<Archive> {
    const PLACES: &str = "--from takes an archive, `journal:NAME` or a snapshot file";
    if !place.contains("://") {
        let path = Path::new(place);
        let exists = path
            .try_exists()
            .with_context(|| format!("cannot read {place}"))?;
        ensure!(exists, "{place} does not exist: {PLACES}");
        ensure!(
            !path.is_file(),
            usage(format!(
                "{place} is a file, and a snapshot holds no changes: `{TOOL} undelete` with this --from shows \
                 what is missing now"
            ))
        );
    }
    let archive = Archive::open(place)?;
    let timelines = archive.timelines().await?;
    ensure!(!timelines.is_empty(), "{place} holds no archive: {PLACES}");
    Ok(archive)
}

pub async fn run(
    Args {
        mut scope,
        deleted,
        values,
        json,
    }: Args,
) -> anyhow::Result<()> {
    let selection = scope.selection()?;
    find_nodes(&mut scope.journal, &[]).await;
    let say = |line: String| {
        if json {
            writeln!(io::stderr(), "{line}")
        } else {
            writeln!(io::stdout(), "{line}")
        }
    };
    let source = scope.open(Moment::Newest).await?;
    let window = source.window(scope.since).await?;
    if let Some(dir) = &values {
        // A new directory, so that no other user can have put a link into it. The umask makes it
        // private.
        std::fs::create_dir(dir)
            .with_context(|| format!("cannot create the new directory {}", dir.display()))?;
    }
    say(source.reach())?;
    say(scope.announce(window))?;
    if !json {
        say(row([
            "TIME (UTC)",
            "POSITION",
            "REVISION",
            "CHANGE",
            "BYTES",
            "USER",
            "MANAGER",
            "KEY",
        ]))?;
    }
    let (fail, mut failures) = mpsc::channel(1);
    let on_event = move |event: KeyEvent<'_>| {
        if (!deleted || event.kind.is_deletion())
            && let Err(error) = show(&event, values.as_deref(), json)
        {
            // If the channel is full, an earlier error ends the command already.
            let _ = fail.try_send(error);
        }
    };
    let work = scope.work.begin()?;
    let env = env(work.path());
    let (_, deletions) = tokio::select! {
        replayed = unless_stopped(history::replay(&source, window, &selection, &env, on_event)) => replayed?,
        Some(error) = failures.recv() => return Err(error),
    };
    if let Ok(error) = failures.try_recv() {
        return Err(error);
    }
    let can_come_back = selection.check_writable().is_ok() && scope.journal.kind()?.is_none();
    if deletions.groups.is_empty() || !can_come_back {
        return Ok(());
    }
    say(describe(&deletions))?;
    let command = undelete_command(source.timeline());
    say(match deletions.only_group() {
        Some(group) => format!(
            "To bring these back: {command} {}",
            span(group.began.until, group.until)
        ),
        None => format!("{CHOOSE_GROUP} {command}"),
    })?;
    Ok(())
}

fn row([time, position, revision, change, bytes, user, manager, key]: [&str; 8]) -> String {
    format!(
        "{time:<19}  {position:>9}  {revision:>9}  {change:<8}  {bytes:>7}  {user:<8}  {manager:<24}  {key}"
    )
}

fn show(
    KeyEvent {
        change,
        kind,
        value,
        manager,
    }: &KeyEvent<'_>,
    values: Option<&Path>,
    json: bool,
) -> anyhow::Result<()> {
    let at = change.row.at;
    let key = &change.row.key;
    let user = Some(change.user).filter(|user| !user.is_empty());
    let file = values.map(|dir| {
        let safe = |byte: &u8| {
            if byte.is_ascii_alphanumeric() || b".-".contains(byte) {
                *byte as char
            } else {
                '_'
            }
        };
        let name: String = key.iter().take(FILE_KEY_BYTES_MAX).map(safe).collect();
        dir.join(format!("{at}-{}-{name}", kind.name()))
    });
    if let Some(file) = &file {
        let written = File::create_new(file).and_then(|mut file| file.write_all(value));
        written.with_context(|| format!("cannot write {}", file.display()))?;
    }
    let line = if json {
        let object = serde_json::json!({
            "time_ms": change.time_ms, "position": change.position.0, "revision": at.main, "change": kind.name(),
            "bytes": value.len(), "user": user, "manager": manager, "key": String::from_utf8_lossy(key),
            "file": file.as_ref().map(|file| file.to_string_lossy()),
        });
        object.to_string()
    } else {
        let [user, manager] = [user, *manager].map(|text| printable(text.unwrap_or("-")));
        let position = change.position.to_string();
        let revision = at.main.to_string();
        let bytes = value.len().to_string();
        row([
            &time(change.time_ms),
            &position,
            &revision,
            kind.name(),
            &bytes,
            &user,
            &manager,
            &printable(key),
        ])
    };
    Ok(writeln!(io::stdout(), "{line}")?)
}

/// Lists groups of deletions, each with the flags that choose it.
pub fn describe(deletions: &FoundDeletions) -> String {
    let groups = deletions.notable_groups();
    let unlisted = deletions.groups.len() - groups.len();
    let mut lines = vec!["Groups of deletions:".to_owned()];
    for group in groups {
        lines.push(format!(
            "  {}: {}, beginning with {}: {}",
            group.began,
            plural(group.keys, "key"),
            printable(&group.first_key),
            span(group.began.until, group.until)
        ));
        if let Some(earlier) = group.earlier {
            lines.push(format!(
                "    Some of these keys were deleted before, and then created anew. For the objects that they held \
                 before, choose the group with --at {earlier}."
            ));
        }
        if group.is_inferred {
            lines.push(
                "    Encryption hides when a deletion begins. This group begins with the change that has probably \
                 begun one."
                    .into(),
            );
        }
        if group.may_be_cut {
            lines.push(
                "    The replay begins just before that, so earlier deletions may be missing: pass an earlier \
                 --since, or an archive as --from."
                    .into(),
            );
        }
        if group.goes_on {
            lines.push(
                "    The deletions went on without a pause. If the mistake lasted longer, pass a later --until."
                    .into(),
            );
        }
    }
    if unlisted > 0 {
        lines.push(format!(
            "These are the newest and the largest groups, without {unlisted} more. To find one of those, \
             select fewer keys. Or look up its first deletion with `{TOOL} history --deleted`, and pass that \
             position alone as --at."
        ));
    }
    lines.join("\n")
}

/// The flags that choose the deletions between two positions.
pub fn span(at: Position, until: Position) -> String {
    format!("--at {at} --until {until}")
}

/// This process's command line, changed into an undelete that names no moment yet, for a shell.
pub fn undelete_command(timeline: Option<Timeline>) -> String {
    let mut words =
        as_undelete(std::env::args_os().map(|word| word.to_string_lossy().into_owned()));
    words.extend(timeline.map(|timeline| format!("--timeline {timeline}")));
    words.join(" ")
}

fn as_undelete(mut args: impl Iterator<Item = String>) -> Vec<String> {
    let mut words: Vec<_> = args
        .next()
        .map(quoted)
        .into_iter()
        .chain(["undelete".into()])
        .collect();
    args.next();
    while let Some(word) = args.next() {
        let (flag, has_value) = word
            .split_once('=')
            .map_or((&word[..], false), |(flag, _)| (flag, true));
        match flag {
            "--deleted" | "--json" | "--yes" | "--restarted" => {}
            "--at" | "--until" | "--since" | "--timeline" | "--values" | "--user" => {
                if !has_value {
                    args.next();
                }
                words.extend((flag == "--user").then(|| "--user NAME:PASSWORD".into()));
            }
            _ => words.push(quoted(word)),
        }
    }
    words
}

fn quoted(word: String) -> String {
    let is_plain = !word.is_empty()
        && word
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_./:=,@".contains(c));
    if is_plain {
        word
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_printed_command_has_no_password_and_no_other_moment() {
        let args = [
            "etcd",
            "history",
            "--since",
            "1h ago",
            "--at=5",
            "--until",
            "6",
            "--user",
            "root:secret",
            "--yes",
            "/it's/",
            "-n",
            "a",
        ];
        let words = as_undelete(args.into_iter().map(String::from));
        assert_eq!(
            words.join(" "),
            r"etcd undelete --user NAME:PASSWORD '/it'\''s/' -n a"
        );
    }
}
