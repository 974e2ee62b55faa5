//! `etcd-adapter history`: shows what has changed, and when. It also has the flags that `undelete`
//! shares with it.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use etcd_recovery::archive::moment::{Moment, time};
use etcd_recovery::archive::store::Archive;
use etcd_recovery::restore::env;
use etcd_recovery::transfer::unless_stopped;
use etcd_recovery::undelete::history::{self, Deletions, Event};
use etcd_recovery::undelete::{Selection, Source, printable};
use etcd_replica::config::LoadError;
use proto::Position;
use tokio::sync::mpsc;

use crate::archive::{JOURNAL_PREFIX, connect};
use crate::flags::{JournalFlags, Work};

/// The most bytes of a key in the name of a file. File systems allow 255 for the whole name.
const FILE_KEY_BYTES_MAX: usize = 200;

#[derive(clap::Args)]
#[command(after_help = "\
It changes nothing. After deletions, it prints the command that undoes the newest ones. MANAGER is the field manager \
that wrote a value. Only Kubernetes' audit log names the person, and the client that deleted an object.

Examples:
  etcd-adapter history --namespace shop --deleted --journal-endpoints 10.0.0.1:7400
  etcd-adapter history --from s3://backup/prod --since '2 days ago' /registry/configmaps/shop/
  etcd-adapter history --from s3://backup/prod --values old --json /registry/configmaps/shop/web")]
pub struct Args {
    #[command(flatten)]
    scope: Scope,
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
pub struct Scope {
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
    definition: Vec<String>,
    /// The --etcd-prefix of the API servers
    #[arg(long, value_name = "PREFIX", default_value = "/registry")]
    etcd_prefix: String,
    /// An archive, or `journal:NAME` for a running or closed journal [default: the journal that
    /// --journal names]
    #[arg(long, value_name = "PLACE")]
    from: Option<String>,
    /// The timeline, if the archive has several: see `archive list` [default: the latest one]
    #[arg(long)]
    timeline: Option<String>,
    /// Look at the changes after this moment: `2 hours ago`, `2026-12-24 14:03` (UTC), or a
    /// position [default: all of a journal, and an archive since its second-newest checkpoint]
    #[arg(long, value_name = "MOMENT")]
    pub since: Option<Moment>,
    #[command(flatten)]
    pub work: Work,
    #[command(flatten)]
    pub journal: JournalFlags,
}

pub fn usage(problem: impl ToString) -> anyhow::Error {
    LoadError::Invalid(vec![problem.to_string()]).into()
}

impl Scope {
    pub fn selection(&self) -> anyhow::Result<Selection> {
        Selection::new(
            &self.etcd_prefix,
            &self.namespace,
            &self.definition,
            &self.keys,
            self.prefix,
        )
        .map_err(usage)
    }

    /// `moment` chooses among the timelines of an archive.
    pub async fn open(&self, moment: Moment) -> anyhow::Result<Source> {
        let name = match self
            .from
            .as_deref()
            .map(|from| (from, from.strip_prefix(JOURNAL_PREFIX)))
        {
            Some((archive, None)) => {
                let name = self.journal.journal().ok().map(|journal| journal.name);
                let timeline = self.timeline.as_deref();
                let name = name.as_ref().map(|name| name.as_str());
                return Source::of_archive(Archive::open(archive)?, timeline, name, moment).await;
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
        Source::of_journal(Arc::new(journal)).await
    }
}

pub async fn run(
    Args {
        scope,
        deleted,
        values,
        json,
    }: Args,
) -> anyhow::Result<()> {
    let selection = scope.selection()?;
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
    say(format!("These are the changes since {}.", window.start))?;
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
    let on_event = move |event: Event<'_>| {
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
    if let Some(deletions) = deletions.filter(|_| selection.check_writable().is_ok()) {
        say(describe(&deletions))?;
        say(format!(
            "To bring these back: {}",
            undelete_command(&source, deletions.began.until)
        ))?;
    }
    Ok(())
}

fn row([time, position, revision, change, bytes, user, manager, key]: [&str; 8]) -> String {
    format!(
        "{time:<19}  {position:>9}  {revision:>9}  {change:<8}  {bytes:>7}  {user:<8}  {manager:<24}  {key}"
    )
}

fn show(
    Event {
        change,
        kind,
        value,
        manager,
    }: &Event<'_>,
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

pub fn describe(
    Deletions {
        began,
        younger,
        may_be_cut,
        ..
    }: &Deletions,
) -> String {
    let mut text = format!("The newest deletions began at {began}.");
    if *younger > 0 {
        text += &format!(
            " {younger} of the deleted keys were created or changed after that. To get their last values, first \
             undelete with the later position that `history` shows for their deletion, because no run overwrites a key."
        );
    }
    if *may_be_cut {
        text += " The replay begins just before that, so earlier deletions may be missing: pass an earlier --since, \
                 or an archive as --from.";
    }
    text
}

/// This process's command line, changed into an undelete of a fixed moment, for a shell.
pub fn undelete_command(source: &Source, at: Position) -> String {
    let mut words =
        as_undelete(std::env::args_os().map(|word| word.to_string_lossy().into_owned()));
    words.extend(
        source
            .timeline()
            .map(|timeline| format!("--timeline {timeline}")),
    );
    format!("{} --at {at}", words.join(" "))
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
            "--deleted" | "--json" | "--yes" => {}
            "--at" | "--since" | "--timeline" | "--values" | "--user" => {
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
