//! The scenario of a limit by age: one wrong clock must delete no recent entry, and old entries
//! must go.

use std::time::Duration;

use anyhow::{Context, ensure};
use journal_client::{Entry, Journal, RemoteJournal, Retention, TrimPolicy};
use proto::Position;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use tokio::time::{Instant, sleep};

use super::cluster::{TestCluster, eventually};
use super::node::End;
use super::stage::heal;
use super::world::World;

const AGE: Duration = Duration::from_secs(8);
/// The error of a wrong clock. A node that believed such a clock would delete an entry at once.
const ERROR_MS: i64 = 14_000;
/// After this time, no node counts a reading of a clock that was wrong before.
const FORGOTTEN: Duration = Duration::from_secs(3);

pub async fn wrong_clock(cluster: &mut TestCluster, rng: &mut StdRng) -> anyhow::Result<()> {
    let world = cluster.world.clone();
    let hosts = cluster.operator.used();
    let admin = cluster.operator.admin();
    hosts
        .iter()
        .for_each(|host| world.node(*host).set_clock_error(0));
    sleep(FORGOTTEN).await;
    let name = "aging".parse()?;
    let id = admin.create(&name, TrimPolicy::Free, 0).await?.0.id;
    admin
        .set_retention(
            &name,
            Retention {
                age_seconds: AGE.as_secs(),
                bytes: 0,
            },
        )
        .await?;
    let journal = cluster.journals[0].cluster().journal_with_id(id);
    let mut aging = Aging {
        world: &world,
        journal,
        appended: Vec::new(),
    };
    aging.append_for(FORGOTTEN).await?;
    for round in 0..4 {
        let any = *hosts.choose(rng).context("there are no nodes")?;
        // The first two wrong clocks are the leader's. One stamps entries too early, and one judges
        // them too late.
        let wrong = world.node(world.leader(id.0).filter(|_| round < 2).unwrap_or(any));
        wrong.set_clock_error(if round % 2 == 0 { -ERROR_MS } else { ERROR_MS });
        aging
            .append_for(Duration::from_millis(rng.random_range(1200..2000)))
            .await?;
        // This node restarts or stays down, so a leader may be new, or know only one other clock.
        world.node(any).set_enabled(rng.random());
        world.node(any).end(End::Kill, "a fault");
        aging.append_for(FORGOTTEN).await?;
        heal(cluster).await?;
        wrong.set_clock_error(0);
        aging.append_for(FORGOTTEN).await?;
    }
    let (last, _) = *aging.appended.last().context("no entry was appended")?;
    sleep(AGE).await;
    eventually("all old entries are trimmed", || aging.start() > last).await?;

    // Two wrong clocks are a majority. They do delete a recent entry, which shows that the check
    // above can fail.
    aging.append_for(Duration::from_millis(1)).await?;
    hosts[..2]
        .iter()
        .for_each(|host| world.node(*host).set_clock_error(ERROR_MS));
    ensure!(
        aging.append_for(AGE / 2).await.is_err(),
        "two clocks that are ahead have deleted nothing"
    );
    Ok(())
}

struct Aging<'a> {
    world: &'a World,
    journal: RemoteJournal,
    /// The acknowledged entries, each with a moment before its admission.
    appended: Vec<(Position, Instant)>,
}

impl Aging<'_> {
    /// The highest start of the journal on any node.
    fn start(&self) -> Position {
        let groups = self
            .world
            .nodes
            .iter()
            .filter_map(|node| node.server()?.groups()?.get(self.journal.id().0).ok());
        Position(
            groups
                .map(|group| group.progress().start)
                .max()
                .unwrap_or(0),
        )
    }

    /// Appends entries, and fails as soon as a recent one is trimmed.
    async fn append_for(&mut self, time: Duration) -> anyhow::Result<()> {
        let began = Instant::now();
        while began.elapsed() < time {
            let called = Instant::now();
            self.appended.extend(
                self.journal
                    .append(Entry::new("aging"))
                    .await
                    .ok()
                    .map(|at| (at, called)),
            );
            sleep(Duration::from_millis(200)).await;
            let start = self.start();
            if let Some((position, called)) = self
                .appended
                .iter()
                .rfind(|(position, _)| *position < start)
            {
                ensure!(
                    called.elapsed() >= AGE,
                    "the entry at {position} is trimmed after {:?}",
                    called.elapsed()
                );
            }
        }
        Ok(())
    }
}
