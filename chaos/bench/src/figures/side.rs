//! The sides of a comparison: our two deployments, and stock etcd.

use std::collections::BTreeMap;

use anyhow::Context;
use local_cluster::members::{Program, Stock};
use local_cluster::{Deployment, Setup};

use super::adapters::scene;
use super::plan::Plan;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Side {
    /// Three of our members, with their stores on the disk.
    DropIn,
    /// Three nodes and three adapters, with the stores on tmpfs.
    Standalone,
    /// Three members of stock etcd.
    Etcd,
}

impl Side {
    pub const OURS: [Side; 2] = [Side::DropIn, Side::Standalone];
    /// The order of a round. etcd runs in the middle, so that it is next to both of our runs.
    pub const ROUND: [Side; 3] = [Side::DropIn, Side::Etcd, Side::Standalone];

    pub fn name(self) -> &'static str {
        match self {
            Side::DropIn => "drop-in",
            Side::Standalone => "standalone",
            Side::Etcd => "etcd",
        }
    }

    pub fn setup(self, plan: &Plan, stock: &Stock) -> Setup {
        match self {
            Side::DropIn | Side::Etcd => scene::etcd_setup(plan, stock),
            Side::Standalone => scene::adapter_setup(plan, 3),
        }
    }

    /// Prepares a deployment from this side's setup, and starts nothing.
    pub async fn prepare(self, setup: Setup) -> anyhow::Result<Deployment> {
        let deployment = setup.prepare().await?;
        if self == Side::Etcd {
            for member in deployment.iter() {
                member.install(Program::Stock)?;
            }
        }
        Ok(deployment)
    }

    pub async fn start(self, setup: Setup) -> anyhow::Result<Deployment> {
        let deployment = self.prepare(setup).await?;
        deployment.start().await?;
        Ok(deployment)
    }
}

/// The results of each side, in the order of the rounds.
pub struct Rounds<T>(BTreeMap<Side, Vec<T>>);

impl<T> Rounds<T> {
    pub fn new() -> Rounds<T> {
        Rounds(BTreeMap::new())
    }

    pub fn push(&mut self, side: Side, result: T) {
        self.0.entry(side).or_default().push(result);
    }

    pub fn of(&self, side: Side) -> &[T] {
        self.0.get(&side).map(Vec::as_slice).unwrap_or_default()
    }
}

/// The etcd that all figures compare with.
pub fn stock(plan: &Plan) -> anyhow::Result<Stock> {
    Stock::build(&plan.repository, "3.7")?.context("etcd could not be built here")
}
