//! The disasters, and what an operator does who has not read the documentation.

use std::time::Duration;

use journal_client::FillingKind;
use rand::Rng;
use rand::seq::IndexedRandom;
use tokio::time::{sleep, timeout};

use super::sources::Kill;
use super::{Disasters, OPERATOR, create_journal, name};
use crate::etcd::machine::End;
use crate::node;

impl Disasters {
    /// Lets the clients work, causes a disaster, and then does a few random things.
    pub(super) async fn round(&mut self) -> anyhow::Result<()> {
        self.pause(800).await;
        if self.rng.random_bool(0.5) {
            self.save_snapshot().await;
            self.pause(400).await;
        }
        self.disaster().await;
        for _ in 0..self.rng.random_range(1..4) {
            // Commands without a majority only time out, so few of them are enough.
            if self.nodes.running_members() < 2 && self.rng.random_bool(0.9) {
                self.start_new_nodes().await?;
                if self.rng.random_bool(0.25) {
                    self.create_by_mistake().await;
                    self.pause(1500).await;
                }
            }
            match self.rng.random_range(0..20) {
                0..12 => self.restore_somehow().await,
                12 => self.create_by_mistake().await,
                13..16 => {
                    self.log("brings old nodes back");
                    let probability = *[0.5, 1.0].choose(&mut self.rng).expect("not empty");
                    self.nodes.bring_back(probability, &mut self.rng).await;
                }
                16 => self.start_new_nodes().await?,
                17 => self.archiver.restart(&self.world, &self.nodes),
                _ => self.hit_adapters().await,
            }
            // A long pause lets the adapters follow and serve. A short one lets the next step overtake them.
            let longest = *[100, 3000].choose(&mut self.rng).expect("not empty");
            self.pause(longest).await;
        }
        Ok(())
    }

    async fn pause(&mut self, longest_ms: u64) {
        sleep(Duration::from_millis(self.rng.random_range(longest_ms / 4..longest_ms))).await;
        self.look_at_adapters();
    }

    async fn save_snapshot(&mut self) {
        let adapter = self.adapters.choose(&mut self.rng).expect("at least one adapter");
        if adapter.machine.apply_status().is_some()
            && let Ok(file) = adapter.client.snapshot().await
        {
            self.snapshots.push(file);
        }
    }

    /// Takes out any set of nodes and adapters.
    async fn disaster(&mut self) {
        let share = *[0.0, 0.3, 0.7, 1.0, 1.0].choose(&mut self.rng).expect("not empty");
        for node in self.nodes.used() {
            if !self.rng.random_bool(share) {
                continue;
            }
            match self.rng.random_range(0..4) {
                0 => node.halt(node::End::Power, "a disaster").await,
                kind => {
                    self.nodes.take_disk(&node, kind == 1, &mut self.rng).await;
                    node.set_enabled(self.rng.random());
                }
            }
            // The other nodes may commit more entries meanwhile, so that the disks differ.
            if self.rng.random_bool(0.3) {
                self.pause(300).await;
            }
        }
        self.hit_adapters().await;
    }

    /// Ends any set of adapters, with or without their data directories. Some stay down, and others that were down start.
    async fn hit_adapters(&mut self) {
        for number in 0..self.adapters.len() {
            let machine = self.adapters[number].machine.clone();
            if self.rng.random_bool(0.4) {
                if self.rng.random() {
                    machine.flush();
                }
                let end = *[End::Kill, End::Stop, End::KillEmpty, End::Power].choose(&mut self.rng).expect("not empty");
                machine.set_enabled(self.rng.random_bool(0.8));
                self.end_adapter(number, end).await;
            } else {
                machine.set_enabled(true);
            }
        }
    }

    /// Starts empty nodes, at the old addresses or at the other site. May forget to tell an adapter or the archiver.
    async fn start_new_nodes(&mut self) -> anyhow::Result<()> {
        let site = if self.rng.random_bool(0.6) { self.nodes.site } else { 1 - self.nodes.site };
        self.log(format_args!("starts new nodes at site {site}"));
        self.nodes.start_new(site, self.rng.random_bool(0.7), &mut self.rng).await?;
        for number in 0..self.adapters.len() {
            if self.rng.random_bool(0.7) {
                self.point_at_site(number).await;
            }
        }
        if self.rng.random_bool(0.7) {
            self.archiver.point_at_site(&self.world, &self.nodes);
        }
        Ok(())
    }

    /// Creates an empty journal, in some cases after `journal delete --force`.
    async fn create_by_mistake(&mut self) {
        if self.rng.random_bool(0.3) {
            let deleted = timeout(Duration::from_secs(2), self.nodes.client(OPERATOR).admin().delete(&name())).await;
            self.log(format_args!("deletes the journal: {deleted:?}"));
        }
        let created = create_journal(&self.nodes).await;
        self.log(format_args!("creates the journal: {:?}", created.map(|it| it.id).map_err(|error| error.to_string())));
        // The adapters that can be misled are those that restart, so restart some.
        self.hit_adapters().await;
    }

    /// Restores from any source, good or stale. May forget `--replace`, kill the command, and run it again.
    async fn restore_somehow(&mut self) {
        let Some(source) = self.any_source().await else { return };
        let kind = if self.rng.random_bool(0.9) { FillingKind::Replacement } else { FillingKind::Copy };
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
            self.pause(200).await;
        }
    }
}
