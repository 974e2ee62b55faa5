//! The switch from etcd to the journal and back, always under writes whose acknowledgements are
//! recorded.
//!
//! The tests find the steps of a switch by the members' log lines `switch: STEP`.

mod beside_etcd;
mod both_ways;
mod faults;
mod robustness;
mod rollback;
mod space;
mod validation;
mod witnesses;

use std::io::{Read, Seek, SeekFrom};
use std::path::PathBuf;
use std::time::Duration;

use local_cluster::members::{Engine, Member, Program, stock};
use local_cluster::{Deployment, PATIENCE, Setup, Signal, Timers, let_pass};
use proto::etcd::PutRequest;
use proto::etcd::kv_client::KvClient;
use tokio::time::Instant;

/// The value of `ETCD_SWITCH_AFTER`.
const AFTER: Duration = Duration::from_secs(1);
/// The value of `ETCD_SWITCH_PAUSE_MAX`. It is long, so that the estimate on a busy machine holds
/// no switch back.
const SWITCH_MAX: Duration = Duration::from_secs(300);
/// With this many MiB of values, the pace makes each step of the copy last for more than half a
/// second.
const HOLDING_MIB: usize = 24;
/// The first arguments of the process that holds a member's copy, and of that of any other job.
const COPY: &str = "switch-child";
const JOB: &str = "switch-job";

fn setup(version: &str, count: usize) -> Option<Setup> {
    let [after, max] = [AFTER, SWITCH_MAX].map(|time| format!("{}s", time.as_secs()));
    let setup = Deployment::drop_in(count).stock(stock(version)?);
    Some(
        setup
            .variable("ETCD_ENGINE", "journal")
            .variable("ETCD_SWITCH_AFTER", &after)
            .variable("ETCD_SWITCH_PAUSE_MAX", &max),
    )
}

/// Three members of stock etcd 3.6 with this many MiB of values. Values and a real disk make the
/// steps long enough to be hit. The timers are production's, because the steps have time limits
/// that assume them.
async fn three(mebibytes: usize) -> Option<Deployment> {
    let setup = setup("3.6", 3)?
        .timers(Timers::Production)
        .below(&std::env::temp_dir());
    let members = setup.start_as(Program::Stock).await.unwrap();
    fill(&members[0], mebibytes).await;
    Some(members)
}

/// Like `three`, on disks whose power can be cut. A member halts at a step, so no step needs to be
/// long.
async fn three_on_disks() -> Option<Deployment> {
    let setup = setup("3.6", 3)?.timers(Timers::Production);
    let members = setup.prepare_on_disks().await.unwrap()?;
    for member in members.iter() {
        member.start_as(Program::Stock).unwrap();
    }
    members.wait_ready().await.unwrap();
    fill(&members[0], 1).await;
    Some(members)
}

async fn fill(member: &Member, mebibytes: usize) {
    let mut kv = KvClient::new(member.channel());
    for number in 0..4 * mebibytes {
        let value = number.to_le_bytes().repeat(32 << 10);
        let put = PutRequest {
            key: format!("fill/{number}").into(),
            value: value.into(),
            ..Default::default()
        };
        kv.put(put).await.unwrap();
    }
}

fn other(engine: Engine) -> Engine {
    if engine == Engine::Etcd {
        Engine::Journal
    } else {
        Engine::Etcd
    }
}

fn want(members: &Deployment, engine: Engine) {
    members.set_variable(
        "ETCD_ENGINE",
        if engine == Engine::Etcd {
            "etcd"
        } else {
            "journal"
        },
    );
}

/// Asks for an engine by a rolling change, and waits until it serves.
async fn switch(members: &Deployment, to: Engine) {
    want(members, to);
    members.replace_all(Program::Ours).await.unwrap();
    wait_engine(members, to).await;
}

/// Asks for an engine by restarting all members at once. Returns their logs from before the switch
/// on.
async fn begin_switch(members: &Deployment, to: Engine) -> Vec<Log> {
    want(members, to);
    for member in members.iter() {
        member.kill9();
        let _ = std::fs::remove_file(tried(member));
    }
    let logs = members.iter().map(Log::from_now).collect();
    members
        .iter()
        .for_each(|member| member.start_as(Program::Ours).unwrap());
    logs
}

fn tried(member: &Member) -> PathBuf {
    member.data_dir().join("member/switch-tried")
}

/// Replaces `etcd.stock` or `etcdutl` by a shell script, in which `$real` is the program that was
/// there.
fn wrap(member: &Member, program: &str, script: &str) {
    let path = member.bin().join(program);
    let real = std::fs::read_link(&path).unwrap();
    std::fs::remove_file(&path).unwrap();
    let real = real.display();
    let home = member.home().display();
    local_cluster::write_script(&path, &format!("real='{real}' home='{home}'\n{script}")).unwrap();
}

/// Makes each rehearsal wait in `etcdutl`, until the returned file is deleted.
fn hold_rehearsals(member: &Member) -> PathBuf {
    let script =
        r#"touch "$home/held"; while [ -e "$home/hold" ]; do sleep 0.1; done; exec "$real" "$@""#;
    wrap(member, "etcdutl", script);
    let hold = member.home().join("hold");
    std::fs::write(&hold, "").unwrap();
    hold
}

/// Waits until one more rehearsal is held.
async fn wait_held(member: &Member) {
    let is_held = async || std::fs::remove_file(member.home().join("held")).is_ok();
    member.wait_until("rehearsing", is_held).await.unwrap();
}

fn is_undecided(member: &Member) -> bool {
    std::fs::read_to_string(member.data_dir().join("member/snap"))
        .is_ok_and(|guard_file| guard_file.contains("undecided: "))
}

/// Waits until the switch has committed or was aborted. Returns the engine that serves on all
/// these members.
async fn outcome(members: &[Member], to: Engine) -> Engine {
    let mut found = to;
    let has_ended = async || {
        let reasons: Vec<_> = members
            .iter()
            .flat_map(|member| std::fs::read_to_string(tried(member)))
            .collect();
        let has_failed =
            !reasons.is_empty() && !reasons.iter().any(|why| why.contains("under way"));
        found = if has_failed { other(to) } else { to };
        for member in members {
            if member.engine().await != Some(found) {
                return false;
            }
        }
        true
    };
    members[0]
        .wait_until("at the end of the switch", has_ended)
        .await
        .unwrap();
    found
}

async fn wait_engine(members: &[Member], engine: Engine) {
    for member in members {
        member.wait_engine(engine).await.unwrap();
    }
}

/// Waits until `/readyz?verbose` contains this text.
async fn wait_reason(member: &Member, text: &str) {
    let shows = async || {
        member
            .page("/readyz?verbose")
            .await
            .is_ok_and(|page| page.body.contains(text))
    };
    member
        .wait_until(&format!("saying `{text}`"), shows)
        .await
        .unwrap();
}

/// What a member has logged since some moment.
struct Log {
    file: std::fs::File,
    unread: Vec<u8>,
    steps: Vec<String>,
}

impl Log {
    fn from_now(member: &Member) -> Log {
        let mut file = std::fs::File::open(member.log()).unwrap();
        file.seek(SeekFrom::End(0)).unwrap();
        Log {
            file,
            unread: Vec::new(),
            steps: Vec::new(),
        }
    }

    /// Waits until the member has logged this step, and returns how often it has reached it.
    async fn wait_count(&mut self, step: &str) -> usize {
        first_at(std::slice::from_mut(self), step).await;
        self.count(step)
    }

    /// How often the member has logged this step so far. A running member writes a line some time
    /// after the step, so a test that expects the step uses [`Log::wait_count`].
    fn count(&mut self, step: &str) -> usize {
        let steps = self.steps().iter();
        steps.filter(|reached| *reached == step).count()
    }

    /// The steps that the member has reached, in their order.
    fn steps(&mut self) -> &[String] {
        self.file.read_to_end(&mut self.unread).unwrap();
        let end = self
            .unread
            .iter()
            .rposition(|byte| *byte == b'\n')
            .unwrap_or(0);
        let lines: Vec<u8> = self.unread.drain(..end).collect();
        let lines = String::from_utf8_lossy(&lines);
        let steps = lines
            .split(r#""msg":"switch: "#)
            .skip(1)
            .filter_map(|rest| rest.split_once('"'));
        self.steps.extend(steps.map(|(step, _)| step.to_owned()));
        &self.steps
    }
}

/// Pauses a child of the member once the member has reached the step. Returns that child.
async fn pause_at(member: &Member, log: &mut Log, step: &str, child: &str) -> u32 {
    first_at(std::slice::from_mut(log), step).await;
    let child = member.child(child).expect("the step was too fast");
    Signal::Stop.send_to(child);
    child
}

/// Returns the first of these members that reaches the step, within about a millisecond.
async fn first_at(logs: &mut [Log], step: &str) -> usize {
    let deadline = Instant::now() + PATIENCE;
    loop {
        if let Some(first) = logs.iter_mut().position(|log| log.count(step) > 0) {
            return first;
        }
        assert!(
            Instant::now() < deadline,
            "no member has reached the step `{step}`"
        );
        let_pass(
            Duration::from_millis(1),
            "a step may be shorter than the pause of `eventually`",
        )
        .await;
    }
}
