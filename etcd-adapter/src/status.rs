//! `etcd-adapter status`: asks the adapters and the nodes, and prints the whole system on one
//! screen.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use anyhow::{Context, ensure};
use etcd_member::{ARCHIVER_PATH, place};
use etcd_replica::process::store_space::describe_disk_fault;
use etcd_replica::summary::address_of;
use etcd_server::config::JournalConfig;
use etcd_server::front::kinds::KindStatus;
use etcd_server::front::pages::PROCESS_SILENT;
use etcd_server::front::status::{AdapterReadiness, AdapterReport, AdapterRow, SystemStatus};
use etcd_server::front::usage::{UsagePage, WALK_MAX};
use etcd_state::kind::ObjectKind;
use futures::future::join_all;
use http::Method;
use journal_client::transport::check_address;
use journal_server::tool::status::{head, journals, nodes, reaches};
use journal_server::view::format::{TextTable, age, bytes, count, millis};
use journal_server::view::{ClusterView, NodeAnswers, NodeView, StatusVerdict};
use proto::tool::TOOL;
use tokio::time::timeout;

use crate::flags::JournalFlags;
use crate::kinds;
use crate::local::{
    ANSWER_MAX, NODES, data_dirs, installed, local_page, locate, metrics_page, metrics_url,
    nodes_on,
};
use crate::places::connect;
use crate::rescue::{AdapterCredentialFlags, ENDPOINTS};

/// Limit on the adapters that are asked, because a member list may name any number.
const ADAPTERS_MAX: usize = 256;
/// Number of kinds that are shown.
const KINDS_MAX: usize = 5;

#[derive(clap::Args)]
#[command(
    mut_arg("journal", |flag| flag.help("The adapters' journal [default: kubernetes]")),
    mut_arg("kind", |flag| flag.help("Show only the journal of this kind [default: all journals]")),
    after_help = "\
The first sentence says whether writes work, and the lines after it say what to do. On a machine with the package or a \
member, the addresses come from its settings, as for `recover`. If no adapter answers at its client port, the command \
shows the status page of this machine's adapter, which needs no certificate. --check then fails. Adapters at equal \
positions must have equal state hashes.

Examples:
  etcd-adapter status
  etcd-adapter status --check || send-alert
  etcd-adapter status --journal-endpoints 10.0.0.1:7400 --endpoints 10.0.0.11:2379"
)]
pub struct Args {
    /// Exit with code 1 if anything needs attention or is unknown. Leaves out the state hashes, and
    /// the largest kinds, which are costly to count
    #[arg(long)]
    check: bool,
    /// Client addresses of adapters; the others are found through them
    #[arg(long, value_name = "HOST:PORT,..", value_delimiter = ',', env = ENDPOINTS)]
    endpoints: Vec<String>,
    #[command(flatten)]
    access: AdapterCredentialFlags,
    #[command(flatten)]
    journal: JournalFlags,
}

pub async fn run(
    Args {
        check,
        endpoints,
        access,
        journal,
    }: Args,
) -> anyhow::Result<()> {
    let names_cluster = journal.journal().is_ok() || !endpoints.is_empty();
    let mut installed = installed(&[]);
    let switch = match place::switch() {
        Some(switch) if !switch.is_on_journal && !names_cluster => {
            print(vec![stock_health(&installed).await, String::new()]);
            print(switch.lines);
            ensure!(!check, "this member has not switched to the journal");
            return Ok(());
        }
        switch => switch,
    };
    let knows_nodes = journal.names_nodes() || installed.contains_key(NODES);
    if !knows_nodes {
        let page = local_page(&installed, None).await;
        let nodes = page.as_ref().and_then(nodes_on);
        installed.insert(NODES.into(), nodes.unwrap_or("127.0.0.1:7400".into()));
    }
    let names_nodes = journal.names_nodes();
    let (journal, mut hints) = locate(&journal, &installed)?;
    // A member gives its commands its own nodes as variables.
    let mut own_nodes = installed
        .get(NODES)
        .into_iter()
        .flat_map(|it| it.split(','));
    let names_own =
        names_nodes && own_nodes.any(|own| journal.endpoints.iter().any(|it| it == own));
    let is_own_cluster = !names_cluster || names_own;
    if hints.is_empty() && endpoints.is_empty() {
        hints.push("127.0.0.1:2379".into());
    }
    let name = journal.name.as_str();
    let admin = connect(&journal)?.admin();
    let main = ask_adapters(&access, &journal, None, endpoints, hints).await;
    let ask_kind = async |main: &Asked, kind| {
        let hints = main.hints_for(kind);
        ask_adapters(&access, &journal, Some(kind), Vec::new(), hints).await
    };
    let asked = match journal.kind {
        Some(kind) => ask_kind(&main, kind).await,
        None => main,
    };
    // Ask the nodes last, because a silent adapter takes long, and their answers must be fresh.
    let system = asked.with_nodes(ClusterView::ask(&admin).await);
    let of_kind = async |kind| {
        let adapters = ask_kind(&asked, kind).await;
        KindStatus::new(kind, adapters.with_nodes(ClusterView::ask(&admin).await))
    };
    let kinds = join_all(system.split_off.iter().map(|&kind| of_kind(kind))).await;
    let mut system = system.with_kinds(kinds);
    let Asked {
        reports, silent, ..
    } = asked;
    let serving = reports
        .iter()
        .find(|(_, report)| report.is_current)
        .map(|(address, _)| address.clone());

    let mut is_page = false;
    if reports.is_empty()
        && let Some(page) = local_page(&installed, journal.kind).await
        && page.journal == name
        // This machine's adapter must not stand in for another cluster that is down.
        && if system.view.nodes.is_empty() { is_own_cluster } else { page.view.cluster_id == system.view.cluster_id }
    {
        system = page;
        is_page = true;
    }
    let is_silent = system.view.nodes.is_empty() && reports.is_empty() && !is_page;
    if is_silent && !knows_nodes && place::has_stock_data() {
        let advice = "To migrate to the journal, follow guides/migrate.md.";
        print(vec![stock_health(&installed).await, advice.into()]);
        print(switch.map(|it| it.lines).unwrap_or_default());
        ensure!(!check, "this member has not switched to the journal");
        return Ok(());
    }
    if let Some(fault) = describe_disk_fault("this machine", &data_dirs(&installed)) {
        let is_only_member = place::nodes(&[]).is_some_and(|nodes| !nodes.contains(','));
        if is_silent && is_own_cluster && is_only_member {
            system.view.verdict = StatusVerdict::stopped("Writes", "the only member is down", "");
        }
        system.add_disk_fault(&fault);
    }
    print(lines(&system));
    if let Some(switch) = switch {
        print([vec![String::new()], switch.lines].concat());
    }
    if is_page {
        let note = "This is only the status page of this machine's adapter, which lacks the troubles of the others and \
                    the largest kinds. To ask all adapters, set up your shell (guides/monitoring.md).";
        let reasons = silent
            .iter()
            .map(|(address, why)| format!("{address} gives no status: {why}"));
        print(
            [String::new(), note.to_owned()]
                .into_iter()
                .chain(reasons)
                .collect(),
        );
        ensure!(
            !check,
            "the check is incomplete, because no adapter answers at its client port"
        );
        return Ok(());
    }
    if check {
        ensure!(system.view.is_sound(), "{}", system.view.verdict.sentence);
        return Ok(());
    }
    print(state_hashes(&access, &reports).await);
    let kinds = async {
        largest_kinds(
            &access,
            &serving.context("no adapter that has the journal answers")?,
        )
        .await
    };
    print(
        kinds
            .await
            .unwrap_or_else(|error| vec![format!("The largest kinds are unknown: {error:#}.")]),
    );
    ensure!(
        !system.view.nodes.is_empty() || !system.partitions.is_empty(),
        "{}",
        system.view.verdict.sentence
    );
    Ok(())
}

/// What stock etcd on this machine says of its health. Its check includes a linearizable read, and
/// the alarms.
async fn stock_health(installed: &BTreeMap<String, String>) -> String {
    let url = metrics_url(installed);
    let Err(error) = metrics_page(installed, &url, "/health").await else {
        return "This member runs stock etcd, which reports that it is healthy.".into();
    };
    format!(
        "This member runs stock etcd, which does not confirm its health at {url} ({error:#}). Run `etcdctl endpoint \
         health --cluster`."
    )
}

/// The answers of the adapters of one journal.
struct Asked {
    journal: String,
    /// By address.
    reports: BTreeMap<String, AdapterReport>,
    /// Why the other adapters gave no report, by address.
    silent: BTreeMap<String, String>,
    /// The addresses at which an adapter of another journal of this cluster has answered, each with
    /// that journal's name.
    others: BTreeMap<String, String>,
}

impl Asked {
    /// Where the adapters of a kind may listen, if these are the main adapters.
    fn hints_for(&self, kind: ObjectKind) -> Vec<String> {
        let name = name_of(&self.journal, Some(kind));
        let named = self.others.iter().filter(|(_, it)| **it == name);
        let mut hints = kinds::beside(self.reports.keys().chain(self.silent.keys()), kind);
        hints.extend(named.map(|(address, _)| address.clone()));
        hints
    }

    fn with_nodes(&self, answers: anyhow::Result<NodeAnswers>) -> SystemStatus {
        let answers = answers.map_err(|error| format!("{error:#}"));
        let reports: Vec<AdapterReport> = self.reports.values().cloned().collect();
        SystemStatus::of(&self.journal, answers, &reports, &self.silent)
    }
}

fn name_of(main: &str, kind: Option<ObjectKind>) -> String {
    kind.map_or_else(|| main.to_owned(), |kind| format!("{main}-{kind}"))
}

/// Asks the given adapters of the main journal or of a kind, and then those that their answers
/// list. A hint is only a guess, so its silence counts only if no adapter has answered.
async fn ask_adapters(
    access: &AdapterCredentialFlags,
    cluster: &JournalConfig,
    kind: Option<ObjectKind>,
    endpoints: Vec<String>,
    hints: Vec<String>,
) -> Asked {
    let main = cluster.main_name.as_str();
    let journal = name_of(main, kind);
    let of_kinds = ObjectKind::ALL.map(|kind| name_of(main, Some(kind)));
    let ask = async |url: &str| -> anyhow::Result<AdapterReport> {
        let page = timeout(ANSWER_MAX, access.send(Method::GET, url, "/adapter/status"))
            .await
            .context("no answer")??;
        let mut report: AdapterReport =
            serde_json::from_str(&page).context("it is no adapter of this release")?;
        ensure!(
            report.journal == main || of_kinds.contains(&report.journal),
            "it does not serve the journal `{journal}`: check --journal"
        );
        // Only a member with an archive has this page.
        let scraped = access.certificates.page(url, ARCHIVER_PATH, None).await;
        report.is_archiver_down =
            scraped.is_err_and(|why| why.to_string().contains(PROCESS_SILENT));
        Ok(report)
    };
    let mut reports = BTreeMap::new();
    let mut silent = BTreeMap::new();
    let mut others = BTreeMap::new();
    let mut asked = BTreeSet::new();
    let mut expected: BTreeSet<String> = endpoints
        .iter()
        .map(|url| address_of(url).to_owned())
        .collect();
    let mut next = [endpoints, hints].concat();
    while !next.is_empty() {
        next.retain(|url| asked.len() < ADAPTERS_MAX && asked.insert(address_of(url).to_owned()));
        let answers = join_all(next.iter().map(|url| ask(url))).await;
        for (url, answer) in std::mem::take(&mut next).into_iter().zip(answers) {
            match answer {
                Ok(report) if report.journal != journal => {
                    others.insert(url, report.journal);
                }
                Ok(report) => {
                    next.extend(report.adapters.iter().map(|it| it.address.clone()));
                    reports.insert(url, report);
                }
                Err(error) => {
                    drop(silent.insert(address_of(&url).to_owned(), format!("{error:#}")))
                }
            }
        }
        next.retain(|address| check_address(address).is_ok());
        expected.extend(next.iter().cloned());
    }
    silent.retain(|address, _| reports.is_empty() || expected.contains(address));
    Asked {
        journal,
        reports,
        silent,
        others,
    }
}

fn lines(system: &SystemStatus) -> Vec<String> {
    let mut lines = head(&system.view);
    lines.extend(details(system, true));
    for kind in &system.kinds {
        lines.extend([String::new(), format!("The journal for {}:", kind.name)]);
        lines.extend(details(&kind.system, false));
    }
    lines
}

/// The tables and notes of one journal.
fn details(system: &SystemStatus, with_nodes: bool) -> Vec<String> {
    let mut adapters = TextTable::new(&["ADAPTER", "STATE", "ADDRESS", "TROUBLES"]);
    let mut members = TextTable::new(&[
        "MEMBER",
        "STATE",
        "ADDRESS",
        "ROLE",
        ">FREE",
        ">SYNC p99",
        ">UP",
        "TROUBLES",
    ]);
    let mut shown = system.view.clone();
    for it in &system.adapters {
        match shown.nodes.iter().position(|node| it.runs(node)) {
            Some(index) => members.row(member_row(it, &shown.nodes.remove(index))),
            None => adapters.row(vec![
                it.name.clone(),
                state_text(it.state),
                it.address.clone(),
                troubles_text(it, &[]),
            ]),
        }
    }
    let mut partitions = TextTable::new(&["PARTITION", ">USED", ">SIZE", ">QUOTA", ">KEYS"]);
    for it in &system.partitions {
        let used = it.quota.map_or("-".into(), |quota| {
            format!("{} %", it.bytes.saturating_mul(100) / quota.max(1))
        });
        let quota = it.quota.map_or("no limit".into(), bytes);
        partitions.row(vec![
            it.name.clone(),
            used,
            bytes(it.bytes),
            quota,
            count(it.keys),
        ]);
    }
    if !with_nodes {
        shown.nodes.clear();
        shown.journals.retain(|it| it.id != 0);
    }
    let mut lines = Vec::new();
    for table in [
        members,
        nodes(&shown.nodes),
        journals(&shown.journals),
        adapters,
        partitions,
    ] {
        if !table.is_empty() {
            lines.push(String::new());
            lines.extend(table.lines());
        }
    }
    lines.push(String::new());
    lines.extend(reaches(&system.view.journals));
    lines.extend(
        [&system.partitions_note, &system.archive]
            .into_iter()
            .filter(|it| !it.is_empty())
            .cloned(),
    );
    lines
}

/// A member is ready only if both its adapter and its node are.
fn member_row(adapter: &AdapterRow, node: &NodeView) -> Vec<String> {
    let state = match adapter.state {
        AdapterReadiness::Ready if !node.ready => AdapterReadiness::Unready,
        AdapterReadiness::Unknown if !node.answers => AdapterReadiness::Down,
        state => state,
    };
    let disk = node.disk.as_ref();
    let measures = [
        disk.map(|disk| bytes(disk.free_bytes)),
        disk.map(|disk| millis(disk.sync_p99_us) + " ms"),
        node.answers.then(|| age(node.uptime_ms)),
    ];
    let mut row = vec![
        adapter.name.clone(),
        state_text(state),
        adapter.address.clone(),
        node.role.clone(),
    ];
    row.extend(measures.map(|it| it.unwrap_or("-".into())));
    row.push(troubles_text(adapter, &node.troubles));
    row
}

fn state_text(state: AdapterReadiness) -> String {
    format!("{state:?}").to_lowercase()
}

/// The names of the troubles of an adapter and of its node, without their reasons.
fn troubles_text(adapter: &AdapterRow, of_node: &[String]) -> String {
    let all = adapter.troubles.iter().flatten().chain(of_node);
    let names: BTreeSet<&str> = all.filter_map(|it| it.split(':').next()).collect();
    if !names.is_empty() {
        Vec::from_iter(names).join(" ")
    } else if adapter.troubles.is_some() {
        "none".into()
    } else {
        "unknown".into()
    }
}

/// The page `/adapter/hash`.
#[derive(serde::Deserialize)]
struct StateHash {
    name: String,
    applied: u64,
    revision: i64,
    hash: String,
}

/// The table of the state hashes of the adapters that have reported.
async fn state_hashes(
    access: &AdapterCredentialFlags,
    reports: &BTreeMap<String, AdapterReport>,
) -> Vec<String> {
    let ask = async |url: &str| -> anyhow::Result<StateHash> {
        let page = timeout(ANSWER_MAX, access.send(Method::GET, url, "/adapter/hash"));
        let page = page.await.context("no answer")??;
        Ok(serde_json::from_str(&page)?)
    };
    let answers = join_all(reports.keys().map(|url| ask(url))).await;
    let mut table = TextTable::new(&["STATE HASH", ">POSITION", ">REVISION", "OF"]);
    let mut lines = Vec::new();
    for (url, answer) in reports.keys().zip(answers) {
        match answer {
            Ok(it) => table.row(vec![
                it.hash,
                it.applied.to_string(),
                it.revision.to_string(),
                it.name,
            ]),
            Err(error) => lines.push(format!("The state hash of {url} is unknown: {error:#}.")),
        }
    }
    if !table.is_empty() {
        lines.push(String::new());
        lines.extend(table.lines());
    }
    lines
}

async fn largest_kinds(access: &AdapterCredentialFlags, url: &str) -> anyhow::Result<Vec<String>> {
    let token = access.log_in(access.channel(url)?).await?;
    let token = token.as_ref().map(|token| token.to_str()).transpose()?;
    let path = "/adapter/usage?prefix=/registry/";
    let page = access
        .certificates
        .send_slow(WALK_MAX, Method::GET, url, path, token)
        .await?;
    let mut parts = serde_json::from_str::<UsagePage>(&page)?.parts;
    parts.sort_by_key(|part| Reverse(part.totals.bytes));
    let mut table = TextTable::new(&["LARGEST KINDS", ">SIZE", ">OBJECTS"]);
    for part in parts.into_iter().take(KINDS_MAX) {
        let name = if part.kind.is_empty() {
            part.prefix
        } else {
            part.kind
        };
        table.row(vec![
            name,
            bytes(part.totals.bytes),
            count(part.totals.keys),
        ]);
    }
    Ok(if table.is_empty() {
        vec![format!(
            "There are no objects below /registry/. `{TOOL} usage` shows other prefixes."
        )]
    } else {
        [vec![String::new()], table.lines()].concat()
    })
}

/// Drops control characters, because servers have chosen parts of the lines. Ignores a closed pipe,
/// so that the exit code of `status --check | head -1` is still that of the check.
fn print(lines: Vec<String>) {
    for line in lines {
        let _ = writeln!(std::io::stdout(), "{}", line.replace(char::is_control, " "));
    }
}
