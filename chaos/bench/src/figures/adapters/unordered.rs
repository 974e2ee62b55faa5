//! Large lists of keys that were written in random order, as a watch cache reads them at its start.
//! The store keeps rows in the order of their revisions, so each key of such a list costs a lookup.

use std::time::Instant;

use anyhow::{Context, ensure};
use local_cluster::Deployment;
use local_cluster::members::{Program, Stock};
use proto::etcd::{RangeRequest, RangeResponse};

use super::super::{Comparison, Figure, Plan, Table, median, print_step, range};
use super::scene;

/// The number of objects, and the KiB of each. Most of them must have left the store's first level,
/// which is not compressed.
const STORES: [(u64, usize); 2] = [(400_000, 1), (200_000, 4)];
/// The two ways to list: the figure's name, its description, and the keys of a page. 0 stands for
/// RangeStream.
const WAYS: [(&str, &str, i64); 2] = [
    ("stream", "by RangeStream", 0),
    ("pages", "in pages of 10,000", 10_000),
];
/// Puts in one revision. They are so few that the rows of a list lie as far apart as with a
/// revision for each.
const PUTS: usize = 8;

pub async fn measure(plan: &Plan, table: &mut Table) {
    for (objects, kib) in STORES {
        if WAYS.iter().any(|(way, ..)| plan.wants(&[&name(way, kib)])) {
            let result = compare(plan, table, objects, kib).await;
            table.record_part(&format!("lists of objects of {kib} KiB"), result);
        }
    }
}

fn name(way: &str, kib: usize) -> String {
    format!("list_{kib}k_{way}")
}

/// One member of etcd is enough, because only one serves a list.
async fn compare(plan: &Plan, table: &mut Table, objects: u64, kib: usize) -> anyhow::Result<()> {
    let stock = Stock::build(&plan.repository, "3.7")?.context("etcd could not be built here")?;
    print_step(format!(
        "{objects} objects of {kib} KiB, in random order, into an adapter and into etcd"
    ));
    let ours = scene::adapter_setup(plan, 1)
        .flags(["--checkpoint-tail-bytes=0"])
        .start()
        .await?;
    let theirs = scene::members_setup(plan, &stock, 1)
        .start_as(Program::Stock)
        .await?;
    for scene in [&ours, &theirs] {
        scene::fill_in_random_order(scene, objects, kib << 10, PUTS).await?;
    }
    for (way, how, page) in WAYS {
        let mut our_times = Vec::new();
        let mut their_times = Vec::new();
        for number in 0..=plan.pairs {
            let pair = (
                list(&ours, objects, page).await?,
                list(&theirs, objects, page).await?,
            );
            eprintln!("    {how}: {:.2} s; etcd {:.2} s", pair.0, pair.1);
            // The first pair is the warm-up.
            if number > 0 {
                our_times.push(pair.0);
                their_times.push(pair.1);
            }
        }
        let ratios: Vec<f64> = our_times
            .iter()
            .zip(&their_times)
            .map(|(ours, theirs)| theirs / ours)
            .collect();
        table.push(Figure {
            name: name(way, kib).into(),
            what: format!(
                "{objects} objects of {kib} KiB, written in random order, listed {how}: speed, relative to etcd"
            )
            .into(),
            unit: "x",
            comparison: Comparison::AtLeast,
            target: 1.3,
            note: format!("{}; {} s, etcd {} s", range(&ratios, 2), range(&our_times, 2), range(&their_times, 2)),
            value: Some(median(ratios)),
        });
    }
    ours.stop().await?;
    theirs.stop().await
}

/// Lists all objects at one revision, and returns the seconds that this took.
async fn list(scene: &Deployment, objects: u64, page: i64) -> anyhow::Result<f64> {
    let mut kv = scene[0].client().kv;
    let began = Instant::now();
    let mut listed = 0;
    let key = "/registry/pods/".into();
    let range_end = "/registry/pods0".into();
    let mut request = RangeRequest {
        key,
        range_end,
        limit: page,
        ..Default::default()
    };
    if page == 0 {
        let mut pieces = kv.range_stream(request).await?.into_inner();
        while let Some(piece) = pieces.message().await? {
            listed += piece.range_response.map_or(0, |piece| piece.kvs.len());
        }
    } else {
        loop {
            let RangeResponse {
                header, kvs, more, ..
            } = kv.range(request.clone()).await?.into_inner();
            listed += kvs.len();
            let Some(last) = kvs.last().filter(|_| more) else {
                break;
            };
            request.key = [&last.key[..], &[0]].concat().into();
            if request.revision == 0 {
                request.revision = header.map_or(0, |header| header.revision);
            }
        }
    }
    ensure!(
        listed as u64 == objects,
        "{listed} of {objects} objects were listed"
    );
    Ok(began.elapsed().as_secs_f64())
}
