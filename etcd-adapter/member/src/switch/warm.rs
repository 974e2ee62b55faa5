//! The pre-copy phase of a migration: while etcd still serves, a member gets a copy of etcd's data,
//! and keeps that copy up to date. Nothing here pauses a client, and any failure only ends the
//! attempt.
//!
//! The member with the lowest node id is the *feeder*. It imports the base, and then appends etcd's
//! later writes. Every member, also the feeder, compares the base with its own etcd's file, loads
//! the import, and applies those writes. Meanwhile each member watches its etcd, its disk and its
//! memory ([`harm`](super::harm)).

use std::time::Duration;

use anyhow::{Context, ensure};
use tokio::time::{Instant, sleep, timeout};

use super::job::{JobContext, SwitchJobRequest};
use super::process::{self, JobProcess};
use super::rule::{FeedProgress, ImportBase, ImportedJournal, SwitchStep};
use super::steps::{ReadySwitchAttempt, check_provisional, reached};
use super::{blocking, space};
use crate::stock::StockHandle;

/// Pause between two rounds of the feeder, and between two looks at the journal's tail.
const ROUND_EVERY: Duration = Duration::from_millis(200);
/// A copy is warm once it catches up with the journal within this time.
const CAUGHT_UP_MAX: Duration = Duration::from_secs(2);

/// The processes of a member in an attempt.
#[derive(Default)]
pub struct AttemptProcesses {
    pub copy: Option<JobProcess>,
    pub feeder: Option<JobProcess>,
}

impl AttemptProcesses {
    /// Ends both. Returns whether one of them had died before.
    pub async fn end(self) -> bool {
        let mut has_died = false;
        for mut process in [self.copy, self.feeder].into_iter().flatten() {
            has_died |= process.has_died();
            process.end().await;
        }
        has_died
    }
}

impl ReadySwitchAttempt<'_> {
    /// Returns once this member's copy has all that the feeder has appended, and the member may
    /// join.
    pub async fn warm_up(
        &self,
        stock: &StockHandle,
        processes: &mut AttemptProcesses,
    ) -> anyhow::Result<()> {
        let job_context = JobContext {
            database_bytes: stock.status().await?.bytes_in_use,
            ..self.job_context()
        };
        let copy = JobProcess::start(self.member, &job_context, process::COPY)?;
        let copy = processes.copy.insert(copy);
        if self.is_feeder() {
            let feeder = JobProcess::start(self.member, &job_context, process::JOB)?;
            let feeder = processes.feeder.insert(feeder);
            tokio::try_join!(self.feed(stock, feeder), self.fill(copy))?;
        } else {
            self.fill(copy).await?;
        }
        // An etcd that defragments does not answer, and would not stop at once either.
        stock.health().await.context("etcd is not healthy")?;
        blocking(self.member, space::check_imported).await
    }

    fn is_feeder(&self) -> bool {
        self.terms.nodes.keys().next() == Some(&self.node)
    }

    async fn feed(&self, stock: &StockHandle, process: &mut JobProcess) -> anyhow::Result<()> {
        // An old `Ready` may have begun the attempt, and the import would then be in vain.
        self.until(|attempt| attempt.have_all_begun().then_some(()))
            .await?;
        check_provisional(&self.reader)?;
        self.show("waits until etcd does not compact");
        let base: ImportBase = process.run(&SwitchJobRequest::ChooseBase).await?;
        self.say(SwitchStep::Base(base)).await;
        reached("importing", self.attempt);
        let listed = stock.members().await?.members;
        let job = SwitchJobRequest::Import { base, listed };
        let report = |percent: u64| self.show(&format!("imports etcd's data: {percent} %"));
        report(0);
        let imported = process.run_reporting::<ImportedJournal>(&job, report).await;
        let import = imported.context("cannot import etcd's data")?;
        reached("feeding", self.attempt);
        self.show("appends etcd's writes since the import");
        // The members load only after the first round, which may be long. So they never get far
        // behind once they are warm.
        round(process).await?;
        self.say(SwitchStep::Imported(import)).await;
        reached("imported", self.attempt);
        loop {
            sleep(ROUND_EVERY).await;
            let is_compacting = round(process).await?;
            if !is_compacting && self.until(|it| Some(it.are_all_warm())).await? {
                break;
            }
        }
        let fed: FeedProgress = process.run(&SwitchJobRequest::EndFeeding).await?;
        self.say(SwitchStep::Fed(fed)).await;
        reached("fed", self.attempt);
        Ok(())
    }

    /// Fills this member's copy.
    async fn fill(&self, process: &mut JobProcess) -> anyhow::Result<()> {
        // Until the import is done, the feeder shows its own steps.
        let show_unless_feeder = |text: &str| {
            if !self.is_feeder() {
                self.show(text);
            }
        };
        show_unless_feeder("waits until etcd does not compact");
        let base = self.until(|attempt| attempt.base).await?;
        reached("comparing", self.attempt);
        let report = |percent: u64| show_unless_feeder(&format!("reads etcd's data: {percent} %"));
        report(0);
        let summed = process
            .run_reporting::<u64>(&SwitchJobRequest::Sum(base), report)
            .await;
        let sum = summed.context("cannot compare etcd's data")?;
        show_unless_feeder("waits for the import on another member");
        let import = self.until(|attempt| attempt.import).await?;
        ensure!(
            sum == import.sum,
            "up to revision {}, this member's etcd has other data than the import: run `etcdctl \
             endpoint hashkv --cluster`, and replace the member that differs. If none does, compact \
             etcd once",
            base.revision
        );

        reached("loading", self.attempt);
        let job = SwitchJobRequest::Load {
            journal: import.journal,
        };
        let report = |percent: u64| self.show(&format!("loads the import: {percent} %"));
        report(0);
        let loaded = process.run_reporting::<()>(&job, report).await;
        loaded.context("cannot load the import")?;
        self.show("follows etcd's writes until all members are warm");
        while follow(process).await? > CAUGHT_UP_MAX {}
        self.say(SwitchStep::Warm).await;
        reached("warm", self.attempt);
        let fed = loop {
            match timeout(ROUND_EVERY, self.until(|attempt| attempt.fed)).await {
                Ok(fed) => break fed?,
                Err(_) => follow(process).await?,
            };
        };
        let reached_end = process.run::<()>(&SwitchJobRequest::Reach(fed)).await;
        reached_end.context("cannot apply etcd's writes")
    }

    fn show(&self, text: &str) {
        self.member
            .show_switch_step(&format!("to {} {text}", self.terms.to));
    }
}

/// Returns whether etcd is compacting.
async fn round(feeder: &mut JobProcess) -> anyhow::Result<bool> {
    let is_compacting = feeder.run::<bool>(&SwitchJobRequest::Round).await;
    is_compacting.context("cannot append etcd's writes")
}

/// Brings the copy to the journal's tail. Returns how long that took.
async fn follow(copy: &mut JobProcess) -> anyhow::Result<Duration> {
    let began = Instant::now();
    let followed = copy.run::<()>(&SwitchJobRequest::Follow).await;
    followed.context("cannot apply etcd's writes")?;
    Ok(began.elapsed())
}
