//! Measures whether one page of a paginated list gets more expensive when more keys follow it.

use std::time::Duration;

use anyhow::Context;
use etcd_load::{Outcome, Profile};

use super::super::{Comparison, Figure, Plan, Table, median, print_step, range};
use super::scene::{self, closed_loop, name, side};

pub const NAMES: [&str; 3] = ["first_page_p50", "old_page_p50", "next_page_p50"];

const MANY: u64 = 150_000;
const FEW: u64 = 500;
const CLIENTS: usize = 4;
const OLD: Duration = Duration::from_secs(10);

/// For each repetition, the cost of a page out of `MANY` keys divided by the cost of a page out of
/// `FEW` keys: (ratio of p50, ratio of server CPU time).
type Ratios = Vec<(f64, f64)>;

pub async fn measure(plan: &Plan, adapters: usize, table: &mut Table) -> anyhow::Result<()> {
    let mut first = Ratios::new();
    let mut old = Ratios::new();
    let mut next = Ratios::new();
    for number in 1..=plan.pairs {
        print_step(format!(
            "pair {number} of {}: {}, pages of 500 from {FEW} keys, then from {MANY}",
            plan.pairs,
            side(adapters)
        ));
        let scene = scene::adapters(plan, adapters).await?;
        let load =
            |profile, keys| closed_loop(profile, CLIENTS, keys, 256, plan.adapter_duration_s);
        let few = cost(
            &scene::load(&scene, "few", load(Profile::FirstPage, FEW)).await?,
            "first page",
        )?;
        let over = |(p50, cpu): (f64, f64)| (p50 / few.0, cpu / few.1);
        first.push(over(cost(
            &scene::load(&scene, "first", load(Profile::FirstPage, MANY)).await?,
            "first page",
        )?));
        let aged = etcd_load::LoadPlan {
            warm_up: OLD,
            ..load(Profile::OldPage, MANY)
        };
        old.push(over(cost(
            &scene::load(&scene, "old", aged).await?,
            "first page",
        )?));
        next.push(over(cost(
            &scene::load(&scene, "next", load(Profile::List, MANY)).await?,
            "next page",
        )?));
        scene.stop().await?;
    }
    let kinds = [
        ("first pages at the current revision", first),
        (
            "first pages at a revision at least 10 s old, during puts",
            old,
        ),
        ("continuation pages", next),
    ];
    for (figure, (what, ratios)) in NAMES.into_iter().zip(kinds) {
        let (p50s, cpus): (Vec<f64>, Vec<f64>) = ratios.into_iter().unzip();
        table.push(Figure {
            name: name(adapters, figure).into(),
            what: format!(
                "{}, {what}, 500 of {MANY} keys: p50, relative to a list of {FEW} keys",
                side(adapters)
            )
            .into(),
            unit: "x",
            comparison: Comparison::AtMost,
            target: 2.0,
            note: format!("{}; server CPU {:.2} x", range(&p50s, 2), median(cpus)),
            value: Some(median(p50s)),
        });
    }
    Ok(())
}

/// The p50 latency of one kind of page, and the servers' CPU time per answer. The CPU time is known
/// only as an average over all answers of the load. That is close enough, because nearly all
/// answers are pages of that kind.
fn cost(outcome: &Outcome, kind: &str) -> anyhow::Result<(f64, f64)> {
    let page = outcome
        .kinds
        .iter()
        .find(|(name, _)| *name == kind)
        .context("no page was answered")?;
    Ok((
        page.1.p50_us as f64,
        outcome.server_cpu_us.context("the servers are known")?,
    ))
}
