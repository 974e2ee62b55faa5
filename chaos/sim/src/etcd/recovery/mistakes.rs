//! The disasters, and what an operator does who has not read the documentation.

use std::time::Duration;

use journal_client::JournalFillingKind;
use rand::RngExt;
use rand::seq::IndexedRandom;
use tokio::time::timeout;

use super::site::connect;
use super::sources::{Kill, Source};
use super::{OPERATOR, Recovery, name};
use crate::cluster::eventually;
use crate::etcd::machine::End;
use crate::node;

impl Recovery {
    pub(super) fn log(&self, what: impl std::fmt::Display) {
        self.world.trace.event(format_args!("OPERATOR {what}"));
    }

    pub(super) async fn disasters(&mut self) -> anyhow::Result<()> {
        // A trim needs two checkpoints, which takes several seconds. So only some worlds wait for
        // one.
        if self.rng.random_bool(0.2) {
            eventually("the journal is trimmed", || self.has_trimmed()).await?;
            self.log("sees that the journal is trimmed");
        }
        // This takes half a minute, and needs a healthy cluster.
        if self.rng.random_bool(0.2) {
            self.roll_by_readiness().await?;
        }
        for _ in 0..self.rng.random_range(1..3) {
            self.round().await?;
        }
        Ok(())
    }

    /// Lets the clients work, causes a disaster, and then does a few random things.
    async fn round(&mut self) -> anyhow::Result<()> {
        self.work_and_save_snapshot().await;
        self.disaster().await;
        for _ in 0..self.rng.random_range(1..4) {
            // Commands without a majority only time out, so few of them are enough.
            if self.running_members() < 2 && self.rng.random_bool(0.9) {
                self.start_new_nodes().await?;
                if self.rng.random_bool(0.25) {
                    self.create_by_mistake().await;
                    self.pause_up_to(1500).await;
                }
            }
            match self.rng.random_range(0..20) {
                0..8 => self.restore_somehow(None).await,
                8..12 => self.recover_somehow().await,
                12 => self.create_by_mistake().await,
                13..16 => {
                    self.log("brings old nodes back");
                    let probability = *[0.5, 1.0].choose(&mut self.rng).expect("not empty");
                    self.bring_back(probability).await;
                }
                16 => self.start_new_nodes().await?,
                17 => self.archivers[0].restart(),
                _ => self.hit_adapters().await,
            }
            self.wait_or_hurry().await;
        }
        Ok(())
    }

    /// A long pause lets the adapters follow and serve. A short one lets the next step overtake
    /// them.
    pub(super) async fn wait_or_hurry(&mut self) {
        let longest = *[100, 3000].choose(&mut self.rng).expect("not empty");
        self.pause_up_to(longest).await;
    }

    async fn pause_up_to(&mut self, longest_ms: u64) {
        let longest = Duration::from_millis(longest_ms);
        self.pause(longest / 4, longest).await;
    }

    /// Lets the clients work for a while, and may run `etcdctl snapshot save` meanwhile.
    pub(super) async fn work_and_save_snapshot(&mut self) {
        self.pause_up_to(800).await;
        let Some(&number) = self
            .running_adapters()
            .choose(&mut self.rng)
            .filter(|_| self.rng.random())
        else {
            return;
        };
        let (_, dialer) = connect(&self.world, OPERATOR, self.addresses());
        let address = self.adapters[number].machine.host.address();
        let mut file = Vec::new();
        if let Ok(Ok(())) = timeout(
            Duration::from_secs(5),
            dialer.save(&address, &mut file, &mut |_, _| ()),
        )
        .await
        {
            self.snapshots.push(file);
        }
        self.pause_up_to(400).await;
    }

    /// Takes out any set of nodes and adapters.
    async fn disaster(&mut self) {
        let share = *[0.0, 0.3, 0.7, 1.0, 1.0]
            .choose(&mut self.rng)
            .expect("not empty");
        for node in self.machines() {
            if !self.rng.random_bool(share) {
                continue;
            }
            match self.rng.random_range(0..4) {
                0 => node.halt(node::End::Power, "a disaster").await,
                kind => {
                    self.take_disk(&node, kind == 1).await;
                    node.set_enabled(self.rng.random());
                }
            }
            // The other nodes may commit more entries meanwhile, so that the disks differ.
            if self.rng.random_bool(0.3) {
                self.pause_up_to(300).await;
            }
        }
        self.hit_adapters().await;
    }

    /// Ends any set of adapters, with or without their data directories. Some stay down, and others
    /// that were down start.
    pub(super) async fn hit_adapters(&mut self) {
        for number in 0..self.adapters.len() {
            let machine = self.adapters[number].machine.clone();
            if self.rng.random_bool(0.4) {
                if self.rng.random() {
                    machine.flush();
                }
                let end = *[End::Kill, End::Stop, End::KillEmpty, End::Power]
                    .choose(&mut self.rng)
                    .expect("not empty");
                machine.set_enabled(self.rng.random_bool(0.8));
                self.end_adapter(number, end).await;
            } else {
                machine.set_enabled(true);
            }
        }
    }

    /// Starts empty nodes, at the old addresses or at the other site. May forget to tell an adapter
    /// or the archiver.
    pub(super) async fn start_new_nodes(&mut self) -> anyhow::Result<()> {
        if self.world.profile.two_sites && self.rng.random_bool(0.4) {
            self.change_site();
        }
        self.log(format_args!("starts new nodes at {:?}", self.addresses()));
        let keep_disks = self.rng.random_bool(0.7);
        self.start_new(keep_disks).await?;
        for number in 0..self.adapters.len() {
            if self.rng.random_bool(0.7) {
                self.point_at_site(number).await;
            }
        }
        if self.rng.random_bool(0.7) {
            self.point_archiver_at_site();
        }
        Ok(())
    }

    /// Creates an empty journal, in some cases after `journal delete --force`.
    async fn create_by_mistake(&mut self) {
        if self.rng.random_bool(0.3) {
            let deleted = timeout(
                Duration::from_secs(2),
                self.client(OPERATOR).admin().delete(&name()),
            )
            .await;
            self.log(format_args!("deletes the journal: {deleted:?}"));
        }
        let created = self.create_journal().await;
        self.log(format_args!(
            "creates the journal: {:?}",
            created.map(|it| it.id).map_err(|error| error.to_string())
        ));
        // The adapters that can be misled are those that restart, so restart some.
        self.hit_adapters().await;
    }

    /// Restores from this source, or else from any, good or stale. May forget `--replace`, kill the
    /// command, and run it again.
    pub(super) async fn restore_somehow(&mut self, mut source: Option<Source>) {
        for _ in 0..5 {
            if source.is_none() {
                source = self.draw_source().await;
            }
        }
        let Some(source) = source else { return };
        let kind = if self.rng.random_bool(0.9) {
            JournalFillingKind::Replacement
        } else {
            JournalFillingKind::Copy
        };
        loop {
            let kill = match self.rng.random_range(0..10) {
                0..2 => Kill::AfterSteps(self.rng.random_range(1..50)),
                2..5 => Kill::AfterClosing(self.rng.random_range(0..4)),
                _ => Kill::Never,
            };
            let restored = self.restore(&source, kind, kill).await;
            if let Err(error) = &restored {
                self.log(format_args!("gets: {error:#}"));
            }
            let again = if restored.is_err() { 0.5 } else { 0.1 };
            if !self.rng.random_bool(again) {
                return;
            }
            self.pause_up_to(200).await;
        }
    }
}
