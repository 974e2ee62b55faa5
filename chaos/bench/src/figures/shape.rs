//! The sides of a comparison: our two shapes, and stock etcd.

use std::collections::BTreeMap;

use anyhow::Context;
use local_cluster::members::{Program, Stock};
use local_cluster::{Deployment, Setup};

use super::adapters::scene;
use super::plan::Plan;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Shape {
    /// Three of our members, with their stores on the disk.
    Members,
    /// Three nodes and three adapters, with the stores on tmpfs.
    Separate,
    /// Three members of stock etcd.
    Etcd,
}

impl Shape {
    pub const OURS: [Shape; 2] = [Shape::Members, Shape::Separate];
    /// The order of a round. etcd runs in the middle, so that it is next to both of our runs.
    pub const ROUND: [Shape; 3] = [Shape::Members, Shape::Etcd, Shape::Separate];

    pub fn name(self) -> &'static str {
        match self {
            Shape::Members => "members",
            Shape::Separate => "separate",
            Shape::Etcd => "etcd",
        }
    }

    pub fn setup(self, plan: &Plan, stock: &Stock) -> Setup {
        match self {
            Shape::Members | Shape::Etcd => scene::etcd_setup(plan, stock),
            Shape::Separate => scene::adapter_setup(plan, 3),
        }
    }

    /// Prepares a deployment from this shape's setup, and starts nothing.
    pub async fn prepare(self, setup: Setup) -> anyhow::Result<Deployment> {
        let deployment = setup.prepare().await?;
        if self == Shape::Etcd {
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
pub struct Rounds<T>(BTreeMap<Shape, Vec<T>>);

impl<T> Rounds<T> {
    pub fn new() -> Rounds<T> {
        Rounds(BTreeMap::new())
    }

    pub fn push(&mut self, shape: Shape, result: T) {
        self.0.entry(shape).or_default().push(result);
    }

    pub fn of(&self, shape: Shape) -> &[T] {
        self.0.get(&shape).map(Vec::as_slice).unwrap_or_default()
    }
}

/// The etcd that all figures compare with.
pub fn stock(plan: &Plan) -> anyhow::Result<Stock> {
    Stock::build(&plan.repository, "3.7")?.context("etcd could not be built here")
}
