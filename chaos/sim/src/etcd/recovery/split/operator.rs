//! An operator who splits, merges, loses journals, and restores any part from any earlier time.
//!
//! **No command succeeds while an acknowledged pod is missing, unless a command has named the loss
//! of writes to that pod's journal.** A split, a plain merge and a backup may lose nothing at all.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, ensure};
use bytes::Bytes;
use etcd_recovery::archive::moment::Moment;
use etcd_recovery::restore::{LinePrinter, PointInTimeJournal};
use etcd_recovery::split::merge::KindsLocation;
use etcd_recovery::split::{ObjectKind, ShardedJournals, TemporaryState};
use etcd_recovery::transfer::ClusterContent;
use journal_client::{JournalDescription, JournalStage};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::{
    Command, End, Endpoint, HEALS, OPERATOR, PUBLISHED, RIVAL, Scene, connect, name, work,
};

/// The number of random steps in a world.
const STEPS: usize = 12;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    Main,
    Pods,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Split,
    /// A split that is killed once the journal of the pods is published.
    HalfSplit,
    Merge,
    MergeWithoutPods,
    /// Merges a copy of the main journal, with or without a copy of the pods.
    MergeCopies {
        with_pods: bool,
    },
    Restore(Part),
    /// Publishes a copy of the pods whatever the main journal holds, as their archiver may.
    RecoverPods,
    Lose(Part),
}

const CHOICES: [Step; 13] = [
    Step::Split,
    Step::Split,
    Step::HalfSplit,
    Step::Merge,
    Step::MergeWithoutPods,
    Step::MergeCopies { with_pods: true },
    Step::MergeCopies { with_pods: false },
    Step::Restore(Part::Main),
    Step::Restore(Part::Main),
    Step::Restore(Part::Pods),
    Step::RecoverPods,
    Step::Lose(Part::Main),
    Step::Lose(Part::Pods),
];

struct Operator<'a> {
    scene: &'a Scene,
    journals: ShardedJournals,
    /// The states that the journals have now, and all that they had after earlier steps.
    now: BTreeMap<Part, ClusterContent>,
    copies: BTreeMap<Part, Vec<ClusterContent>>,
    /// The acknowledged pods whose loss no command has named, each with its journal.
    owed: BTreeMap<Bytes, Part>,
}

/// Begins with a cluster whose journal of the pods is lost.
pub(super) async fn run(scene: &Scene, rng: &mut StdRng) -> anyhow::Result<()> {
    let (cluster, _) = connect(&scene.world, OPERATOR, scene.world.endpoints());
    let mut operator = Operator {
        scene,
        journals: ShardedJournals {
            main: name(),
            cluster,
        },
        now: BTreeMap::new(),
        copies: BTreeMap::new(),
        owed: BTreeMap::new(),
    };
    scene.pods.machine.set_enabled(true);
    let mut opening = vec![Step::MergeWithoutPods, Step::Split];
    // Random steps seldom leave an open journal that no marker accounts for.
    if rng.random_bool(0.5) {
        opening.extend([Step::Merge, Step::RecoverPods]);
    }
    for step in opening {
        ensure!(operator.take(step, rng).await?, "{step:?} fails");
    }
    for _ in 0..STEPS {
        let step = *CHOICES.choose(rng).context("there is no step")?;
        operator.take(step, rng).await?;
    }
    let last = Step::MergeCopies { with_pods: true };
    ensure!(
        operator.take(last, rng).await?,
        "the copies make no cluster"
    );
    Ok(())
}

impl Operator<'_> {
    /// Takes a step, writes to the open journals, and checks them. Returns whether it succeeded.
    async fn take(&mut self, step: Step, rng: &mut StdRng) -> anyhow::Result<bool> {
        let trace = &self.scene.world.trace;
        HEALS
            .until("old journals go", async || self.delete_replaced().await)
            .await?;
        let lines = RefCell::new(Vec::new());
        let print = |line: String| {
            trace.event(format_args!("{step:?} prints: {line}"));
            lines.borrow_mut().push(line);
        };
        let ended = self.command(step, rng, &print).await;
        trace.event(format_args!(
            "{step:?} ends: {:?}",
            ended.as_ref().map_err(|it| format!("{it:#}"))
        ));
        if ended.is_ok() && !matches!(step, Step::Split | Step::Merge) {
            lines.take().iter().for_each(|line| self.forgive(line));
        }
        for part in [Part::Main, Part::Pods] {
            self.write_and_copy(part).await?;
        }
        if ended.is_ok() && !matches!(step, Step::RecoverPods | Step::Lose(_)) {
            self.check_cluster().with_context(|| format!("{step:?}"))?;
        }
        self.check_backup().await?;
        Ok(ended.is_ok())
    }

    async fn command(
        &self,
        step: Step,
        rng: &mut StdRng,
        print: LinePrinter<'_>,
    ) -> anyhow::Result<()> {
        let Operator {
            scene, journals, ..
        } = self;
        let mut copy = |part| {
            let chosen = self.copies.get(&part).and_then(|all| all.choose(rng));
            chosen.cloned().context("there is no copy")
        };
        match step {
            Step::Split => scene.split(journals, print).await,
            Step::HalfSplit => scene.run(RIVAL, Command::Split, Some((PUBLISHED, 0))).await,
            Step::Merge => scene.merge(journals, &[], print).await,
            Step::MergeWithoutPods => scene.merge(journals, &[ObjectKind::Pods], print).await,
            Step::MergeCopies { with_pods } => {
                let main = copy(Part::Main)?;
                let pods = TemporaryState {
                    content: copy(Part::Pods)?,
                    guard: Box::new(()),
                };
                let given = Vec::from_iter(with_pods.then_some(pods));
                let merger = scene.merger(&[], print);
                let merged = merger.read(&main, &given, KindsLocation::Nowhere).await?;
                journals.close_kinds(print).await?;
                scene.replace(journals, merged.content, print).await
            }
            Step::Restore(part) => {
                let content = copy(part)?;
                journals.check_fits(&content, &work).await?;
                scene.replace(journals, content, print).await
            }
            Step::RecoverPods => scene.replace(journals, copy(Part::Pods)?, print).await,
            Step::Lose(part) => self.lose(part).await,
        }
    }

    /// Deletes a journal, and the stores of its adapters.
    async fn lose(&self, part: Part) -> anyhow::Result<()> {
        ensure!(
            part == Part::Main || self.home() != Some(Part::Main),
            "without a marker, nothing would show that this journal has existed"
        );
        let journal = self.journal(part).await?.context("it is lost already")?;
        let admin = self.journals.cluster.admin();
        admin.delete(&journal.name.parse()?).await?;
        for adapter in self.adapters(part) {
            adapter.machine.end(End::KillEmpty);
        }
        Ok(())
    }

    /// Each journal that is kept slows the simulation.
    async fn delete_replaced(&self) -> anyhow::Result<()> {
        let admin = self.journals.cluster.admin();
        for journal in admin.list().await? {
            if journal.stage == JournalStage::Replaced {
                admin.delete(&journal.name.parse()?).await?;
            }
        }
        Ok(())
    }

    /// Gives up the pods of the journal whose loss this line names.
    fn forgive(&mut self, line: &str) {
        if !line.starts_with("Not restored") && !line.starts_with("May be lost") {
            return;
        }
        self.scene.world.trace.counted("named-loss", line);
        if line.contains("pods") && !line.contains("the main state holds") {
            self.owed.retain(|_, part| *part != Part::Pods);
        } else if self.now.contains_key(&Part::Pods) {
            self.owed.retain(|_, part| *part != Part::Main);
        } else {
            // The main journal's later writes include the split, whose journal is gone.
            self.owed.clear();
        }
    }

    async fn write_and_copy(&mut self, part: Part) -> anyhow::Result<()> {
        self.now.remove(&part);
        let found = HEALS.until("the nodes answer", async || self.journal(part).await);
        let Some(journal) = found.await? else {
            return Ok(());
        };
        let mut content = self.replay(&journal).await?;
        if !journal.closed && content.state().moved().is_empty() {
            // Two journals that both take pods have no common order of revisions.
            self.scene.revision.set(0);
            let put = async || self.scene.put(&self.adapters(part)[0]).await;
            let key = HEALS.until("an open journal takes a pod", put).await?;
            self.owed.insert(key, part);
            content = self.replay(&journal).await?;
        }
        self.copies.entry(part).or_default().push(content.clone());
        self.now.insert(part, content);
        Ok(())
    }

    /// While a journal is missing, requests for pods fail, and no list can lack one.
    fn check_cluster(&mut self) -> anyhow::Result<()> {
        if let Some(home) = self.home()
            && let Some(content) = self.now.get(&home)
        {
            let pods = self.check(content)?;
            self.owed = pods.into_iter().map(|key| (key, home)).collect();
        }
        Ok(())
    }

    /// Does what `restore --merge --file` does.
    async fn check_backup(&self) -> anyhow::Result<()> {
        let Some(main) = self.now.get(&Part::Main) else {
            return Ok(());
        };
        let beside = KindsLocation::Journals(&self.journals, Moment::Newest);
        match self.scene.merger(&[], &drop).read(main, &[], beside).await {
            Ok(backup) => drop(self.check(&backup.content).context("a backup")?),
            Err(error) if format!("{error:#}").contains("the open journal") => {
                self.scene
                    .world
                    .trace
                    .counted("unaccounted-journal", "pods");
            }
            Err(_) => {}
        }
        Ok(())
    }

    /// Returns the pods of a state, which must include all that are owed.
    fn check(&self, content: &ClusterContent) -> anyhow::Result<BTreeSet<Bytes>> {
        let rows = content.live_rows(|key| ObjectKind::of_key(key).is_some())?;
        let pods: BTreeSet<Bytes> = rows.iter().map(|row| row.key.to_vec().into()).collect();
        let missing = self.owed.iter().find(|(key, _)| !pods.contains(*key));
        ensure!(missing.is_none(), "it succeeds without {missing:?}");
        Ok(pods)
    }

    /// The journal that should have the pods. `None` if the main journal is lost.
    fn home(&self) -> Option<Part> {
        let is_split = self.now.get(&Part::Main)?.state().is_split();
        Some(if is_split { Part::Pods } else { Part::Main })
    }

    fn adapters(&self, part: Part) -> &[Endpoint] {
        match part {
            Part::Main => &self.scene.main,
            Part::Pods => std::slice::from_ref(&self.scene.pods),
        }
    }

    async fn journal(&self, part: Part) -> anyhow::Result<Option<JournalDescription>> {
        match part {
            Part::Main => self.journals.of_main().await,
            Part::Pods => self.journals.of_kind(ObjectKind::Pods).await,
        }
    }

    async fn replay(&self, journal: &JournalDescription) -> anyhow::Result<ClusterContent> {
        let name = journal.name.parse()?;
        let replay = async || {
            let past =
                PointInTimeJournal::of_journal(&self.journals.cluster, &name, Moment::Newest)
                    .await?;
            past.replay(&work()?.env).await
        };
        HEALS.until("a journal is read", replay).await
    }
}
