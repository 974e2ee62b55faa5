//! `etcd-adapter compare`: canary analysis. Judges one upgraded adapter or node against the others.
//!
//! This file fetches the pages, `sample` reads them, `requests` tries an adapter's client port, and
//! `judge` decides.

mod judge;
mod requests;
mod sample;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use etcd_server::config::ConfigLoadError;
use futures::future::join_all;
use journal_service::values::duration;
use tokio::time::{Instant, sleep};

use self::judge::{CanaryVerdict, SampleRound, WINDOWS, judge};
use self::requests::ProbeRequests;
use self::sample::ProcessSample;
use crate::ask::CertificateFlags;
use crate::conclusion::CommandConclusion;
use crate::rescue::AdapterCredentialFlags;

#[derive(clap::Args)]
#[command(after_help = "\
The canary is worse if it restarts, disagrees about the state, or fails in 3 of 30 windows while a baseline does not. \
It is also worse if, in 27 windows, one measure is 25 % above that of the worst baseline.

In each window, the command writes, reads, watches and deletes a key below /etcd-adapter/canary/ through the client \
port of an adapter. The adapter fails in that window if a request fails, or if its share of successful reads or writes \
falls by over 5 points.

Exit codes: 0 pass, 1 worse, 2 bad command line, 3 too little data.

Examples:
  etcd-adapter compare --canary http://10.0.0.11:2381 --baseline http://10.0.0.12:2381,http://10.0.0.13:2381
  etcd-adapter compare --canary http://10.0.0.1:7401 --baseline http://10.0.0.2:7401,http://10.0.0.3:7401 --for 1h")]
pub struct Args {
    /// The metrics address of the upgraded adapter or node
    #[arg(long, value_name = "URL")]
    canary: String,
    /// The metrics addresses of the others. If the canary is among them, it is left out
    #[arg(long, value_name = "URL,..", value_delimiter = ',', required = true)]
    baseline: Vec<String>,
    /// How long to watch
    #[arg(long = "for", value_name = "TIME", default_value = "10m", value_parser = duration)]
    length: Duration,
    /// The client address of the upgraded adapter [default: port 2379 at the host of --canary]
    #[arg(long, value_name = "URL")]
    client: Option<String>,
    /// The canary's page /metrics from before the upgrade, which has its usual share of successful
    /// calls
    #[arg(long, value_name = "FILE")]
    before: Option<PathBuf>,
    /// Only try the client port once, to check the address and the login before an upgrade
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    access: AdapterCredentialFlags,
}

pub async fn run(
    Args {
        canary,
        baseline,
        length,
        client,
        before,
        check,
        access,
    }: Args,
) -> anyhow::Result<CommandConclusion> {
    // An address without a scheme means plain HTTP, because the certificates are usually meant for
    // the client port.
    let url = |url: &String| {
        if url.contains("://") {
            url.trim_end_matches('/').into()
        } else {
            format!("http://{url}")
        }
    };
    let certificates = &access.certificates;
    let addresses = [&canary].into_iter().chain(&baseline).map(url);
    let addresses: Vec<String> = addresses.collect();
    let invalid = |error: anyhow::Error| ConfigLoadError::Invalid(vec![format!("{error:#}")]);
    for address in addresses.iter().chain(&client) {
        certificates.address(address).map_err(invalid)?;
    }
    let host = addresses[0]
        .parse::<http::Uri>()
        .ok()
        .and_then(|url| Some(url.host()?.to_owned()));
    let client = client
        .or(host.map(|host| format!("{host}:2379")))
        .context("--canary is no URL")
        .map_err(invalid)?;
    let requests = ProbeRequests::new(&access, client);
    if check {
        requests.send().await?;
        return Ok(CommandConclusion::Done);
    }
    let read = |file: PathBuf| {
        std::fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))
    };
    let old = before
        .map(read)
        .transpose()
        .map_err(invalid)?
        .and_then(|page| ProcessSample::read(&page));
    let began = Instant::now();
    let mut rounds = Vec::new();
    let mut problems = vec![None; addresses.len()];
    let (verdict, table) = loop {
        let at = began.elapsed().as_secs_f64();
        // Finish all probes first, because writing and reading the metrics would add to their
        // times.
        let probes = join_all(addresses.iter().map(|address| probe(certificates, address))).await;
        let fetching = addresses
            .iter()
            .zip(probes)
            .map(|(address, probe)| fetch(certificates, address, probe));
        let mut fetched = join_all(fetching).await;
        if let (Some(sample @ ProcessSample { is_node: false, .. }), problem) = &mut fetched[0]
            && let Err(error) = requests.send().await
        {
            sample.refuses = true;
            problem.get_or_insert(format!("{error:#}"));
        }
        for ((address, (_, problem)), last) in addresses.iter().zip(&fetched).zip(&mut problems) {
            if let Some(new) = problem.as_ref().filter(|_| *problem != *last) {
                println!("After {at:.0} s, {address}: {new}");
            }
            last.clone_from(problem);
        }
        let mut samples = fetched.into_iter().map(|(sample, _)| sample);
        rounds.push(SampleRound {
            at,
            canary: samples.next().flatten(),
            baselines: samples.collect(),
        });
        // Stop early, because later windows cannot undo "worse", and clients depend on the canary
        // meanwhile.
        let judged = judge(&rounds, old);
        if rounds.len() > WINDOWS || matches!(judged.0, CanaryVerdict::Worse(_)) {
            break judged;
        }
        sleep(length / WINDOWS as u32).await;
    };
    table.iter().for_each(|line| println!("{line}"));
    println!("{verdict}");
    if matches!(verdict, CanaryVerdict::TooLittleData(_)) {
        return Ok(CommandConclusion::Undecided(
            "the canary could not be judged",
        ));
    }
    ensure!(verdict == CanaryVerdict::Pass, "the canary is worse");
    Ok(CommandConclusion::Done)
}

/// The seconds that `/readyz` takes. An adapter does a linearizable read for it.
async fn probe(certificates: &CertificateFlags, address: &str) -> anyhow::Result<f64> {
    let began = Instant::now();
    certificates.page(address, "/readyz", None).await?;
    Ok(began.elapsed().as_secs_f64())
}

/// Reads a process's metrics, and adds the result of its probe. Also returns why one of the two
/// failed.
async fn fetch(
    certificates: &CertificateFlags,
    address: &str,
    probe: anyhow::Result<f64>,
) -> (Option<ProcessSample>, Option<String>) {
    let sample = match certificates
        .page(address, "/metrics", None)
        .await
        .map(|page| ProcessSample::read(&page))
    {
        Ok(Some(sample)) => sample,
        Ok(None) => {
            return (
                None,
                Some("these are not the metrics of an adapter or a node".to_owned()),
            );
        }
        Err(error) => return (None, Some(format!("{error:#}"))),
    };
    match probe {
        Ok(seconds) => (
            Some(ProcessSample {
                probe: Some(seconds),
                ..sample
            }),
            None,
        ),
        Err(error) => (Some(sample), Some(format!("not ready: {error:#}"))),
    }
}
