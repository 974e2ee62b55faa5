//! Runs the operator's tool on intact and damaged data directories, and checks what the tool
//! reports and changes.

#![allow(clippy::unwrap_used)]
#![warn(clippy::disallowed_methods)]

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Arc;

use journal_log::disk::real::RealFs;
use journal_log::{self, EntryKind, LogEntry, LogId, LogOptions, OpenedLog, OwnerIds, Vote};
use journal_server::identity::{ClusterId, DirLock, JoinedCluster, NodeFile, NodeOrigin};
use proto::{JournalId, NodeId};
use serde_json::Value;

const GROUP: u64 = 7;
const CLUSTER: u128 = 5;
const NODE: u64 = 0xabcdef;

/// A stopped node's data directory with one log of `count` entries, in small segments.
struct Data(tempfile::TempDir);

fn data(count: u64) -> Data {
    let dir = tempfile::tempdir().unwrap();
    let cluster = JoinedCluster {
        id: ClusterId(CLUSTER),
        origin: NodeOrigin::Formed,
        list_hash: 0,
        members: Vec::new(),
    };
    let groups = [(JournalId(GROUP), Vec::new())].into();
    let node = NodeFile {
        node_id: NodeId(NODE),
        cluster: Some(cluster),
        groups,
    };
    node.store(&RealFs, &dir.path().join("node")).unwrap();
    let data = Data(dir);
    data.open(|log| {
        let wait = |ask: &dyn Fn(journal_log::DoneCallback)| {
            let (send, done) = std::sync::mpsc::channel();
            ask(Box::new(move |done| send.send(done).unwrap()));
            done.recv().unwrap().unwrap();
        };
        wait(&|done| {
            log.save_vote(
                Vote {
                    term: 1,
                    node: NODE,
                    committed: true,
                },
                done,
            )
        });
        for position in 0..count {
            let entry = LogEntry::new(
                LogId::new(1, position),
                EntryKind::Entry,
                vec![position as u8 + 1; 3000],
            );
            wait(&|done| log.append(vec![entry.clone()], done));
            log.commit_hint(LogId::new(1, position));
        }
    });
    data
}

impl Data {
    fn path(&self) -> &Path {
        self.0.path()
    }

    fn options() -> LogOptions {
        LogOptions {
            segment_bytes: 64 << 10,
            ..LogOptions::default()
        }
    }

    /// Opens the log, runs `with`, and stops the log cleanly.
    fn open<T>(&self, with: impl FnOnce(&journal_log::Log) -> T) -> T {
        let ids = OwnerIds {
            cluster: CLUSTER,
            node: NODE,
            group: GROUP,
        };
        let dir = self.path().join(format!("groups/{GROUP}"));
        let opened = journal_log::open(Arc::new(RealFs), &dir, ids, Data::options()).unwrap();
        let OpenedLog::Ready { log, writer, .. } = opened else {
            panic!("the log is damaged")
        };
        let writer = journal_log::spawn_writer_thread(writer, "writer".into()).unwrap();
        let value = with(&log);
        log.close();
        writer.join().unwrap();
        value
    }

    fn segment(&self, number: u64) -> PathBuf {
        self.path()
            .join(format!("groups/{GROUP}/{number:016x}.seg"))
    }

    /// Flips a bit in the body of the entry at `position`.
    fn flip_entry(&self, position: u64) {
        let pattern = [position as u8 + 1; 3000];
        for number in 1.. {
            let path = self.segment(number);
            let bytes = std::fs::read(&path).unwrap();
            if let Some(at) = bytes
                .windows(pattern.len())
                .position(|window| window == pattern)
            {
                return flip(&path, at as u64 + 1000);
            }
        }
    }

    fn files(&self) -> Vec<(PathBuf, Vec<u8>)> {
        let mut files: Vec<_> = std::fs::read_dir(self.path().join(format!("groups/{GROUP}")))
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .map(|path| (path.clone(), std::fs::read(path).unwrap()))
            .collect();
        files.sort();
        files
    }
}

fn flip(path: &Path, at: u64) {
    let file = std::fs::File::options()
        .read(true)
        .write(true)
        .open(path)
        .unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 0x20], at).unwrap();
}

fn journal(args: &[&str], dir: &Path) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_journal"));
    let args = args
        .iter()
        .map(|arg| arg.replace("DIR", dir.to_str().unwrap()));
    command
        .args(args)
        .stdin(std::process::Stdio::null())
        .output()
        .unwrap()
}

fn code(output: &Output) -> i32 {
    output.status.code().unwrap()
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}

fn object(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).unwrap()
}

#[test]
fn verify_reads_a_sound_directory_without_changes() {
    let data = data(60);
    let before = data.files();
    let output = journal(&["verify", "DIR"], data.path());
    assert_eq!(code(&output), 0, "{}", text(&output));
    assert!(
        text(&output).contains("journal 7: sound: positions 0..=59, last term 1,"),
        "{}",
        text(&output)
    );
    let report = object(&journal(&["verify", "DIR", "--json"], data.path()));
    assert_eq!(report["sound"], true);
    assert_eq!(report["groups"][0]["last"]["position"], 59);
    assert_eq!(report["groups"][0]["clean_stop"], true);
    assert!(
        report["groups"][0]["segments"].as_u64() > Some(2),
        "{report}"
    );
    assert!(before == data.files(), "verify changed something");
}

#[test]
fn verify_finds_damage_in_all_segments() {
    let data = data(60);
    data.flip_entry(5);
    data.flip_entry(58);
    let before = data.files();
    let output = journal(&["verify", "DIR"], data.path());
    assert_eq!(code(&output), 1, "{}", text(&output));
    assert!(
        text(&output).contains("lost: positions 5..=5"),
        "{}",
        text(&output)
    );
    assert!(
        text(&output).contains("lost: positions 58..=58"),
        "{}",
        text(&output)
    );
    assert_eq!(
        text(&output)
            .matches("starting this node is enough")
            .count(),
        1,
        "{}",
        text(&output)
    );
    let output = journal(&["verify", "DIR", "--json"], data.path());
    assert_eq!(code(&output), 1);
    let holes = object(&output)["groups"][0]["holes"].clone();
    assert_eq!(holes.as_array().unwrap().len(), 2, "{holes}");
    assert!(before == data.files(), "verify changed something");
}

#[test]
fn verify_does_not_succeed_because_its_output_is_closed() {
    let data = data(60);
    data.flip_entry(5);
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let status = Command::new(env!("CARGO_BIN_EXE_journal"))
        .arg("verify")
        .arg(data.path())
        .stdout(writer)
        .status();
    assert_eq!(status.unwrap().code(), Some(1));
}

#[test]
fn damage_below_the_trim_position_is_only_a_note() {
    let data = data(60);
    data.open(|log| log.purge(LogId::new(1, 10)));
    assert_eq!(
        text(&journal(&["verify", "DIR"], data.path()))
            .matches("below the trim point")
            .count(),
        0
    );
    data.flip_entry(5);
    let output = journal(&["verify", "DIR"], data.path());
    assert_eq!(code(&output), 0, "{}", text(&output));
    let output = text(&output);
    assert!(
        output.contains("sound: positions 11..=59")
            && output.contains("1 damaged place below the trim point"),
        "{output}"
    );
    assert!(
        output.contains("positions 5..=5") && output.contains("they were trimmed"),
        "{output}"
    );
}

#[test]
fn a_missing_log_is_damage_but_a_torn_end_is_not() {
    let torn = data(3);
    let last = torn.segment(1);
    let bytes = std::fs::read(&last).unwrap();
    let frames = bytes
        .windows(4)
        .enumerate()
        .filter(|(_, window)| window == b"JfRm");
    // The last two frames both record the clean stop. Their write ends within the first one.
    let (stop, _) = frames.rev().nth(1).unwrap();
    std::fs::write(&last, &bytes[..stop + 30]).unwrap();
    let output = journal(&["verify", "DIR"], torn.path());
    assert_eq!(code(&output), 0, "{}", text(&output));
    assert!(
        text(&output).contains("note: segment 1: a torn end"),
        "{}",
        text(&output)
    );
    let gone = data(3);
    std::fs::remove_dir_all(gone.path().join("groups")).unwrap();
    let output = journal(&["verify", "DIR"], gone.path());
    assert_eq!(code(&output), 1, "{}", text(&output));
    assert!(text(&output).contains("missing"), "{}", text(&output));
}

#[test]
fn other_directories_and_those_in_use_are_refused() {
    let data = data(3);
    let empty = tempfile::tempdir().unwrap();
    for command in [
        &["verify", "DIR"][..],
        &["repair", "DIR", "--accept-loss", "--yes"],
    ] {
        let output = journal(command, empty.path());
        assert_eq!(code(&output), 2, "{}", text(&output));
        assert!(
            text(&output).contains("not a node's data directory"),
            "{}",
            text(&output)
        );
        let _lock = DirLock::acquire(data.path()).unwrap();
        let output = journal(command, data.path());
        assert_eq!(code(&output), 2, "{}", text(&output));
        assert!(
            text(&output).contains("Stop the node first"),
            "{}",
            text(&output)
        );
    }
    assert_eq!(
        std::fs::read_dir(empty.path()).unwrap().count(),
        0,
        "a file was created in the empty directory"
    );
    assert_eq!(
        code(&journal(&["repair", "DIR"], data.path())),
        2,
        "repair ran without --accept-loss"
    );
}

/// The directory belongs to the node's user, and the command often runs as root.
#[test]
fn a_link_in_the_directory_creates_no_file_elsewhere() {
    for name in ["lock", "accepted-losses.jsonl"] {
        let data = data(60);
        data.flip_entry(20);
        let elsewhere = tempfile::tempdir().unwrap();
        let target = elsewhere.path().join("nologin");
        let link = data.path().join(name);
        let _ = std::fs::remove_file(&link);
        std::os::unix::fs::symlink(&target, link).unwrap();
        let output = journal(&["repair", "DIR", "--accept-loss", "--yes"], data.path());
        assert!(!target.exists(), "{name}: {}", text(&output));
        assert_ne!(code(&output), 0, "{}", text(&output));
    }
}

#[test]
fn accepting_a_loss_deletes_and_records_exactly_that() {
    let data = data(60);
    data.flip_entry(20);
    data.flip_entry(40);
    let before = data.files();
    let output = journal(&["repair", "DIR", "--accept-loss"], data.path());
    assert_eq!(code(&output), 2, "{}", text(&output));
    assert!(
        text(&output).contains("positions 20..=59 will be lost (40 entries)"),
        "{}",
        text(&output)
    );
    assert!(
        text(&output).contains("known to be committed"),
        "{}",
        text(&output)
    );
    assert!(
        text(&output).contains("starting this node is enough"),
        "{}",
        text(&output)
    );
    assert!(
        before == data.files(),
        "repair changed something without --yes"
    );

    let output = journal(&["repair", "DIR", "--accept-loss", "--yes"], data.path());
    assert_eq!(code(&output), 0, "{}", text(&output));
    assert!(
        text(&output).contains("use `etcd-adapter recover`"),
        "{}",
        text(&output)
    );
    assert_eq!(code(&journal(&["verify", "DIR"], data.path())), 0);
    data.open(|log| {
        assert_eq!(log.last(), Some(LogId::new(1, 19)));
        assert_eq!(log.read_blocking(0, 100, 1 << 20).unwrap().len(), 20);
        assert_eq!(
            log.vote(),
            Some(Vote {
                term: 1,
                node: NODE,
                committed: true
            })
        );
    });
    let record = std::fs::read_to_string(data.path().join("accepted-losses.jsonl")).unwrap();
    let line: Value = serde_json::from_str(record.lines().next().unwrap()).unwrap();
    assert_eq!(
        (&line["group"], &line["first"], &line["last"]),
        (&7.into(), &20.into(), &59.into())
    );
    assert_eq!(record.lines().count(), 1);
    let output = journal(&["repair", "DIR", "--accept-loss", "--yes"], data.path());
    assert_eq!(code(&output), 0, "{}", text(&output));
    assert!(
        text(&output).contains("nothing is damaged"),
        "{}",
        text(&output)
    );
}

#[test]
fn a_dump_shows_all_frames_and_unreadable_ranges() {
    let data = data(30);
    let first = data.segment(1);
    let output = journal(&["dump", first.to_str().unwrap()], data.path());
    assert_eq!(code(&output), 0, "{}", text(&output));
    let output = text(&output);
    for part in [
        "segment 1 of group 7",
        "State",
        "Vote",
        "entries 3..=3",
        "Seal",
        "synced",
        "vote 1:abcdef!",
    ] {
        assert!(output.contains(part), "no {part} in {output}");
    }
    data.flip_entry(5);
    let lines = |args: &[&str]| -> Vec<Value> {
        let output = journal(args, data.path());
        assert_eq!(code(&output), 0, "{}", text(&output));
        text(&output)
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    };
    let all = lines(&["dump", "DIR", "--json", "--entries"]);
    let bad: Vec<&Value> = all.iter().filter(|line| line["whole"] == false).collect();
    assert_eq!(bad.len(), 1, "{bad:?}");
    assert_eq!(bad[0]["entries"][0]["position"], 5);
    assert_eq!(bad[0]["entries"][0]["whole"], false);
    let entries: usize = all
        .iter()
        .filter_map(|line| line["entries"].as_array())
        .map(Vec::len)
        .sum();
    assert_eq!(entries, 30);
    // With an unreadable frame header, the frames after it are still shown.
    let offset = bad[0]["offset"].as_u64().unwrap();
    flip(&first, offset + 60);
    let all = lines(&["dump", "DIR", "--json"]);
    let bad: Vec<&Value> = all.iter().filter(|line| line["whole"] == false).collect();
    assert_eq!((bad.len(), bad[0]["offset"].as_u64()), (1, Some(offset)));
    assert!(
        all.iter().any(|line| line["at"]["position"] == 29),
        "the frames after it are missing"
    );
    assert_eq!(code(&journal(&["dump", "/nowhere"], data.path())), 2);
}

#[test]
fn tls_flags_are_advised_only_if_a_connection_was_made() {
    let append = |address: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_journal"));
        command.env_clear().args([
            "append",
            "audit",
            "entry",
            "--timeout=1s",
            "--journal-endpoints",
            address,
        ]);
        String::from_utf8(command.output().unwrap().stderr).unwrap()
    };
    let refused = append("127.0.0.1:1");
    assert!(
        refused.contains("Connection refused") && !refused.contains("TLS"),
        "{refused}"
    );

    // A node with TLS closes a connection in plain text.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || listener.incoming().for_each(drop));
    let closed = append(&address);
    assert!(closed.contains("if the nodes use TLS"), "{closed}");
}

#[test]
fn a_status_begins_with_its_sentence_even_if_no_node_answers() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_journal"));
    let output = command
        .env_clear()
        .args(["status", "--journal-endpoints", "127.0.0.1:1"])
        .output()
        .unwrap();
    assert!(
        output
            .stdout
            .starts_with(b"It is unknown whether writes work: no node answers."),
        "{output:?}"
    );
    assert_eq!(output.status.code(), Some(3));
}
