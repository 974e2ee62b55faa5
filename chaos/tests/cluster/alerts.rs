//! The alert rules and dashboards of the `deploy` folders, in a real Prometheus that scrapes a
//! cluster with faults.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use journal_client::{Entry, Journal, RemoteJournal};
use local_cluster::{
    Adapter, Deployment, Options, PATIENCE, Process, SlowDiskLibrary, Timers, eventually, get,
    let_pass,
};
use proto::etcd::{CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::disk_full::{OnSmallDisks, on_small_disks};
use crate::file_flipped::{find, flip};
use crate::support::{append, skipped};

/// The folders that have alert rules, their tests and a dashboard.
const DEPLOY: [&str; 2] = [
    concat!(env!("CARGO_MANIFEST_DIR"), "/../journal-server/deploy"),
    concat!(env!("CARGO_MANIFEST_DIR"), "/../etcd-adapter/deploy"),
];

/// Alerts about events of the last minutes or hours. Once they fire, they keep firing until this
/// test ends.
const LASTING: [&str; 3] = [
    "EtcdAdapterRestarts",
    "JournalDiskLosesData",
    "JournalLeaderChanges",
];

/// An alert that may keep firing for half a minute after an outage, because an adapter asks the
/// others only every half minute whether they could be its standby. In production this delay is
/// harmless, because the shipped rule waits five minutes before it fires. This test shortens that
/// wait to one second.
const SLOW_TO_RESOLVE: &str = "EtcdAdapterNoStandby";

/// An alert that any fault may fire, because it compares the failed calls with all calls since this
/// test began.
const REQUESTS_FAILING: &str = "EtcdRequestsFailing";

/// Logical size in bytes at which the adapters refuse writes.
const QUOTA: usize = 2 << 20;

/// Each fault fires exactly its documented alerts, and the alerts resolve when the fault ends.
#[tokio::test]
async fn faults_fire_exactly_their_alerts_and_dashboards_have_data() {
    let Some(programs) = programs() else { return };
    let mut options = Options {
        timers: Timers::Production,
        ..Options::default()
    };
    let Some(slow) = SlowDiskLibrary::preload(&mut options).unwrap() else {
        return skipped("no C compiler to build the slow disk");
    };
    let Some(OnSmallDisks {
        deployment, disks, ..
    }) = &mut on_small_disks(options, "256KiB").await
    else {
        return;
    };
    let adapters = [(); 2].map(|()| deployment.add().unwrap());
    let flags = [
        format!("--quota-backend-bytes={QUOTA}"),
        "--max-request-bytes=100000".into(),
    ];
    adapters
        .iter()
        .for_each(|adapter| adapter.set_flags(&flags));
    let cluster = deployment.cluster();
    cluster.create_adapters_journal().await.unwrap();
    adapters[0].start().unwrap();
    let journal = Arc::new(cluster.journal("test").await.unwrap());
    let _load = load(&journal, &adapters);
    let mut prometheus = Prometheus::start(&programs, deployment);
    prometheus
        .expect_firing(
            "one of two adapters is down",
            &["EtcdAdapterDown", "EtcdAdapterNoStandby"],
        )
        .await;
    adapters[1].start().unwrap();
    prometheus.expect_firing("nothing is wrong", &[]).await;

    // Move all leaderships away from the node that gets the faults, so that the faults cause no
    // elections.
    let faulty = cluster.node(2);
    let admin = cluster.client().unwrap().admin();
    let leads_nothing = async || {
        let _ = admin
            .transfer_all_leaders(&faulty.endpoint().to_string(), None)
            .await;
        faulty
            .page("/metrics")
            .await
            .is_ok_and(|page| !page.body.lines().any(is_leader))
    };
    eventually("the node leads nothing", leads_nothing)
        .await
        .unwrap();

    // Add three faults one after the other: a nearly used quota, a slow disk, and a nearly full
    // disk. Then end them together, so that the test waits only once for their alerts to resolve,
    // which takes ten seconds.
    let mut client = adapters[1].client().kv;
    for number in 0..QUOTA * 85 / 100 / 40_000 {
        client
            .put(put(&format!("large/{number}"), vec![7; 40_000]))
            .await
            .unwrap();
    }
    prometheus
        .expect_firing("the quota is nearly used", &["EtcdAdapterQuota"])
        .await;
    slow.slow_down(faulty, Duration::from_millis(1500)).unwrap();
    prometheus
        .expect_firing(
            "a disk is slow, too",
            &["EtcdAdapterQuota", "JournalDiskSlow"],
        )
        .await;
    disks[2].fill();
    let all = [
        "EtcdAdapterQuota",
        "JournalDiskFilling",
        "JournalDiskLow",
        "JournalDiskSlow",
    ];
    prometheus
        .expect_firing("the slow disk is nearly full, too", &all)
        .await;
    disks[2].empty();
    slow.speed_up(faulty).unwrap();
    let delete = DeleteRangeRequest {
        key: "large/".into(),
        range_end: "large0".into(),
        ..Default::default()
    };
    let revision = client
        .delete_range(delete)
        .await
        .unwrap()
        .into_inner()
        .header
        .unwrap()
        .revision;
    client
        .compact(CompactionRequest {
            revision,
            physical: false,
        })
        .await
        .unwrap();

    adapters[0].kill_child("child").unwrap();
    eventually("the alert about leader changes fires", async || {
        let _ = admin.transfer_leader(journal.id(), None).await;
        prometheus.firing().await.contains("JournalLeaderChanges")
    })
    .await
    .unwrap();
    let changes = ["EtcdAdapterRestarts", "JournalLeaderChanges"];
    prometheus
        .expect_firing(
            "an adapter process crashed, and leaders changed often",
            &changes,
        )
        .await;

    eventually("the node leads nothing", leads_nothing)
        .await
        .unwrap();
    // Append two entries, and flip a bit of the first one further below. On the node's disk, the
    // second entry proves that the first was synced. The node will therefore treat the flipped bit
    // as damage, not as a torn write.
    let marked = [0xa7, 0xa8].map(|byte| Bytes::from(vec![byte; 4096]));
    for payload in &marked {
        journal.append(Entry::new(payload.clone())).await.unwrap();
        eventually("the node has the entry", async || {
            find(&faulty.dir(), payload).is_some()
        })
        .await
        .unwrap();
    }
    faulty.kill9();
    prometheus
        .expect_firing("a node is down", &["JournalNodeDown"])
        .await;

    // Without the other nodes, this node cannot repair its damaged entry.
    let (file, at) = find(&faulty.dir(), &marked[0]).unwrap();
    flip(&file, at + 100);
    cluster.others(2).for_each(|(_, node)| node.kill9());
    faulty.start().unwrap();
    let without_majority = [
        "EtcdAdapterStale",
        "EtcdAllAdaptersStale",
        "EtcdAdapterNoJournal",
        "JournalDamaged",
        "JournalDiskLosesData",
        "JournalNodeDown",
        "JournalNoLeader",
    ];
    prometheus
        .expect_firing(
            "a majority is down, and the last node has a damaged entry",
            &without_majority,
        )
        .await;
    adapters[0]
        .wait_log("the journal does not answer")
        .await
        .unwrap();
    cluster.nodes()[..2]
        .iter()
        .for_each(|node| node.start().unwrap());
    prometheus.expect_firing("all nodes are back", &[]).await;

    client
        .put(put(
            "/etcd-adapter/partitions",
            b"tier small\nflood 1KiB /flood/".to_vec(),
        ))
        .await
        .unwrap();
    client.put(put("/flood/one", vec![7; 1024])).await.unwrap();
    prometheus
        .expect_firing(
            "a partition is full",
            &["EtcdAdapterPartitionFull", "EtcdAdapterQuota"],
        )
        .await;
    eventually("the alert about failing requests fires", async || {
        for _ in 0..100 {
            let _ = client.clone().put(put("/flood/two", vec![7; 1024])).await;
        }
        prometheus.firing().await.contains(REQUESTS_FAILING)
    })
    .await
    .unwrap();
    let_pass(
        Duration::from_secs(2),
        "a rate needs two samples of the partitions' new series",
    )
    .await;

    prometheus.check_dashboards().await;
}

/// Whether this line of a node's metrics says that the node leads a journal.
fn is_leader(line: &str) -> bool {
    line.starts_with("journal_leads{") && line.ends_with(" 1")
}

/// Runs the rules on the made-up metrics in `alerts.test.yaml`. The test above causes only some of
/// the alerts, and shortens each rule's `for` duration. This test covers every alert, with the
/// durations as shipped.
#[test]
fn promtool_confirms_a_firing_and_a_quiet_case_of_every_alert() {
    let Some(programs) = programs() else { return };
    for folder in DEPLOY {
        for args in [
            ["check", "rules", "alerts.yaml"],
            ["test", "rules", "alerts.test.yaml"],
        ] {
            let checked = Command::new(programs.join("promtool"))
                .args(args)
                .current_dir(folder)
                .output()
                .unwrap();
            let out = String::from_utf8_lossy(&checked.stdout);
            let err = String::from_utf8_lossy(&checked.stderr);
            assert!(
                checked.status.success(),
                "promtool {args:?} in {folder}:\n{out}{err}"
            );
        }
    }
    let cases = deployed("alerts.test.yaml").concat();
    let mut tested: BTreeMap<&str, BTreeSet<bool>> = BTreeMap::new();
    for case in cases.lines().filter(|line| line.contains("eval_time:")) {
        let alert = case
            .split("alertname: ")
            .nth(1)
            .unwrap()
            .split([',', '}'])
            .next()
            .unwrap();
        tested
            .entry(alert)
            .or_default()
            .insert(case.contains("exp_alerts: []"));
    }
    let rules = deployed("alerts.yaml").concat();
    let alerts = rules
        .lines()
        .filter_map(|line| line.trim().strip_prefix("- alert: "));
    let untested: Vec<_> = alerts
        .filter(|alert| tested.get(alert).is_none_or(|cases| cases.len() < 2))
        .collect();
    assert!(
        untested.is_empty(),
        "these alerts lack a firing case or a quiet case: {untested:?}"
    );
}

/// On one adapter or the other, the store's file system, then a partition, and then the quota is
/// the fullest. The quota counts only without partitions, because it repeats the fullest one.
#[test]
fn quota_in_use_shows_the_limit_that_is_reached_first() {
    let Some(programs) = programs() else { return };
    let dashboard: Value = serde_json::from_str(&deployed("dashboard.json")[1]).unwrap();
    let panel = dashboard["panels"]
        .as_array()
        .unwrap()
        .iter()
        .find(|panel| panel["title"] == "Quota in use");
    let query = with_variables(panel.unwrap()["targets"][0]["expr"].as_str().unwrap(), "");
    let series = [
        (
            "adapter_store_total_bytes",
            "instance='a'",
            "3000 3000 3000",
        ),
        ("adapter_store_free_bytes", "instance='a'", "2900 2900 2900"),
        ("adapter_store_reserve_bytes", "instance='a'", "450 450 450"),
        ("adapter_store_total_bytes", "instance='b'", "400 400 400"),
        ("adapter_store_free_bytes", "instance='b'", "328 328 328"),
        ("adapter_store_reserve_bytes", "instance='b'", "256 256 256"),
        (
            "adapter_partition_bytes",
            "instance='a',partition='pods'",
            "10 75 stale",
        ),
        (
            "adapter_partition_quota_bytes",
            "instance='a',partition='pods'",
            "100 100 stale",
        ),
        (
            "etcd_mvcc_db_total_size_in_bytes",
            "instance='a'",
            "10 76 1000",
        ),
        (
            "etcd_server_quota_backend_bytes",
            "instance='a'",
            "100 100 1000",
        ),
    ];
    let series = series.map(|(name, labels, values)| {
        json!({ "series": format!("{name}{{job='etcd-adapter',{labels}}}"), "values": values })
    });
    let shown = [
        ("0m", "instance='b',limit='file system'", 0.5),
        (
            "1m",
            "instance='a',limit='partition',partition='pods'",
            0.75,
        ),
        ("2m", "instance='a',limit='quota'", 1.0),
    ];
    let shown = shown.map(|(time, labels, value)| {
        let sample =
            json!({ "labels": format!("{{job='etcd-adapter',{labels}}}"), "value": value });
        json!({ "expr": query, "eval_time": time, "exp_samples": [sample] })
    });
    let file = tempfile::NamedTempFile::new().unwrap();
    let test = json!({ "tests": [{ "interval": "1m", "input_series": series, "promql_expr_test": shown }] });
    std::fs::write(&file, test.to_string()).unwrap();
    local_cluster::run(
        Command::new(programs.join("promtool"))
            .args(["test", "rules"])
            .arg(file.path()),
    )
    .unwrap();
}

/// One selector without the cluster would add the series of other clusters to a panel.
#[test]
fn every_selector_of_a_dashboard_names_the_cluster() {
    let mut queries = Vec::new();
    for dashboard in deployed("dashboard.json") {
        queries_of(&serde_json::from_str(&dashboard).unwrap(), &mut queries);
    }
    let prefixes = [
        "adapter_",
        "archive_",
        "etcd_",
        "grpc_server_",
        "journal_",
        "process_",
    ];
    for query in &queries {
        let words = query.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
        let metrics = words.filter(|word| {
            *word == "up" || prefixes.iter().any(|prefix| word.starts_with(*prefix))
        });
        assert_eq!(
            metrics.count(),
            query.matches(r#"{cluster="$cluster""#).count(),
            "{query}"
        );
    }
}

/// `severity: critical` wakes a person. A fault that the cluster survives must not do that.
#[test]
fn only_outages_and_data_at_risk_page() {
    let rules = deployed("alerts.yaml").concat();
    let paging = rules
        .split("- alert: ")
        .skip(1)
        .filter(|rule| rule.contains("{severity: critical}"));
    let paging: BTreeSet<_> = paging.filter_map(|rule| rule.lines().next()).collect();
    let outages = [
        "EtcdRequestsFailing",
        "EtcdNoAdapter",
        "EtcdAllAdaptersStale",
    ];
    let data_at_risk = [
        "EtcdAdapterCannotContinue",
        "EtcdAdapterDisagrees",
        "JournalDamaged",
    ];
    let recoveries = ["ArchiverRecoveryBlocked", "ArchiverRecoveryLostWrites"];
    let forks = ["JournalForked", "EtcdAdapterForked", "ArchiveForked"];
    assert_eq!(
        paging,
        BTreeSet::from_iter([&outages[..], &data_at_risk, &recoveries, &forks].concat())
    );
}

/// The directory of prometheus and promtool.
fn programs() -> Option<PathBuf> {
    let found = Command::new(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../.ci/peers/prometheus"
    ))
    .stderr(Stdio::inherit())
    .output();
    let found = String::from_utf8(found.unwrap().stdout).unwrap();
    if found.is_empty() {
        skipped("alerts and dashboards: there is no Prometheus");
        return None;
    }
    Some(found.trim().into())
}

/// The text of the file with this name in each folder of `DEPLOY`.
fn deployed(name: &str) -> [String; 2] {
    DEPLOY.map(|folder| std::fs::read_to_string(Path::new(folder).join(name)).unwrap())
}

fn put(key: &str, value: Vec<u8>) -> PutRequest {
    PutRequest {
        key: Bytes::from(key.to_owned()),
        value: value.into(),
        ..Default::default()
    }
}

/// Appends to the journal and writes to and reads from the adapters, until the returned tasks are
/// dropped.
fn load(journal: &Arc<RemoteJournal>, adapters: &[Adapter]) -> JoinSet<()> {
    let mut load = JoinSet::new();
    let journal = journal.clone();
    load.spawn(async move {
        loop {
            let _ = append(&journal, "an entry").await;
            let_pass(Duration::from_millis(20), "the pace of the load").await;
        }
    });
    for adapter in adapters {
        let mut client = adapter.client().kv;
        load.spawn(async move {
            loop {
                let _ = client.put(put("registry/pods/one", vec![1; 10])).await;
                let _ = client
                    .range(RangeRequest {
                        key: "registry/pods/one".into(),
                        ..Default::default()
                    })
                    .await;
                let_pass(Duration::from_millis(50), "the pace of the load").await;
            }
        });
    }
    load
}

/// A Prometheus that scrapes everything every second. Dropping this value kills the process.
struct Prometheus {
    address: SocketAddr,
    started: f64,
    /// Alerts that are still firing because of earlier faults.
    lasting: BTreeSet<String>,
    _process: Process,
}

impl Prometheus {
    fn start(programs: &Path, deployment: &Deployment) -> Prometheus {
        let dir = deployment.dir();
        let cluster = deployment.cluster();
        // Shorten each rule's `for` to one second. The expressions and their windows stay as
        // shipped.
        for (number, rules) in deployed("alerts.yaml").iter().enumerate() {
            let rules = rules.lines().map(|line| {
                if line.trim().starts_with("for: ") {
                    "        for: 1s"
                } else {
                    line
                }
            });
            std::fs::write(
                dir.join(format!("alerts-{number}.yaml")),
                rules.collect::<Vec<_>>().join("\n"),
            )
            .unwrap();
        }
        let nodes: Vec<_> = cluster
            .nodes()
            .iter()
            .map(|node| node.metrics_endpoint().to_string())
            .collect();
        let adapters: Vec<_> = deployment
            .iter()
            .map(|adapter| adapter.metrics_endpoint().to_string())
            .collect();
        let config = format!(
            "global: {{scrape_interval: 1s, evaluation_interval: 1s}}\n\
             rule_files: [alerts-*.yaml]\n\
             scrape_configs:\n\
             - {{job_name: journal, static_configs: [{{targets: {nodes:?}, labels: {{cluster: ours}}}}]}}\n\
             - {{job_name: etcd-adapter, static_configs: [{{targets: {adapters:?}, labels: {{cluster: ours}}}}]}}\n"
        );
        std::fs::write(dir.join("prometheus.yml"), config).unwrap();
        let address = deployment.free_address();
        let mut command = Command::new(programs.join("prometheus"));
        command
            .arg(format!(
                "--config.file={}",
                dir.join("prometheus.yml").display()
            ))
            .arg(format!(
                "--storage.tsdb.path={}",
                dir.join("prometheus").display()
            ))
            .arg(format!("--web.listen-address={address}"));
        let process = Process::spawn(command, &dir.join("prometheus.log")).unwrap();
        Prometheus {
            address,
            started: now(),
            lasting: BTreeSet::new(),
            _process: process,
        }
    }

    /// Calls the Prometheus API, and returns the result.
    async fn call_api(&self, path: &str, parameters: &[(&str, &str)]) -> Result<Value, String> {
        let parameters: Vec<_> = parameters
            .iter()
            .map(|(name, value)| format!("{name}={}", encoded(value)))
            .collect();
        let path = format!("/api/v1/{path}?{}", parameters.join("&"));
        let page = get(self.address, &path, PATIENCE)
            .await
            .map_err(|error| error.to_string())?;
        let mut answer: Value =
            serde_json::from_str(&page.body).map_err(|error| format!("{error}: {}", page.body))?;
        if answer["status"] == "success" {
            Ok(answer["data"].take())
        } else {
            Err(answer["error"].to_string())
        }
    }

    /// The names of the firing alerts. Empty while Prometheus does not answer yet.
    async fn firing(&self) -> BTreeSet<String> {
        let Ok(alerts) = self.call_api("alerts", &[]).await else {
            return BTreeSet::new();
        };
        let alerts = alerts["alerts"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|alert| alert["state"] == "firing");
        alerts
            .map(|alert| alert["labels"]["alertname"].as_str().unwrap().to_owned())
            .collect()
    }

    /// Waits until exactly these alerts and those in `lasting` fire. `SLOW_TO_RESOLVE` and
    /// `REQUESTS_FAILING` may fire as well. Prints how the alerts change meanwhile.
    async fn expect_firing(&mut self, fault: &str, alerts: &[&str]) {
        let mut expected = self.lasting.clone();
        expected.extend(alerts.iter().map(|alert| (*alert).to_owned()));
        println!("    {fault}");
        let mut last = None;
        let fires_as_expected = async || {
            let firing = self.firing().await;
            if last.as_ref() != Some(&firing) {
                println!("      {firing:?}");
            }
            last = Some(firing.clone());
            let may_fire = |alert: &String| alert == SLOW_TO_RESOLVE || alert == REQUESTS_FAILING;
            let is_expected =
                firing.is_superset(&expected) && firing.difference(&expected).all(may_fire);
            if is_expected { Ok(()) } else { Err(firing) }
        };
        eventually(
            &format!("{fault}, and only {expected:?} fire"),
            fires_as_expected,
        )
        .await
        .unwrap();
        self.lasting = expected
            .into_iter()
            .filter(|alert| LASTING.contains(&alert.as_str()))
            .collect();
    }

    /// Runs every query of every dashboard over the whole test. Each query must return a value for
    /// at least one point in time, and none if another cluster is selected. The journey of members
    /// checks the panels of the archive.
    async fn check_dashboards(&self) {
        let start = self.started.to_string();
        let end = now().to_string();
        let mut wrong = Vec::new();
        let mut queries = Vec::new();
        for dashboard in deployed("dashboard.json") {
            queries_of(&serde_json::from_str(&dashboard).unwrap(), &mut queries);
        }
        assert!(queries.len() > 20, "too few queries: {queries:?}");
        for query in queries.iter().filter(|query| !query.contains("archive_")) {
            for cluster in ["ours", "another"] {
                // Panels hide the series that are 0, and this test does not raise every counter.
                let query = with_variables(query.trim_end_matches(" > 0"), cluster);
                let parameters = [
                    ("query", query.as_str()),
                    ("start", &start),
                    ("end", &end),
                    ("step", "1"),
                ];
                let answer = self.call_api("query_range", &parameters).await;
                let answer = answer.unwrap_or_else(|why| panic!("{query}: {why}"));
                let series = answer["result"].as_array().unwrap().iter();
                let mut values = series.flat_map(|series| series["values"].as_array().unwrap());
                let has_data = values
                    .any(|value| value[1].as_str().unwrap().parse().is_ok_and(f64::is_finite));
                if has_data != (cluster == "ours") {
                    wrong.push(query);
                }
            }
        }
        assert!(
            wrong.is_empty(),
            "these queries have no data, or that of another cluster: {wrong:#?}"
        );
    }
}

fn now() -> f64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_secs_f64()
}

/// Fills in the variables of a dashboard's query, as Grafana does.
fn with_variables(query: &str, cluster: &str) -> String {
    query
        .replace("$cluster", cluster)
        .replace("$job", "etcd-adapter")
}

/// Collects the queries of all panels, however deep they are nested.
fn queries_of(part: &Value, queries: &mut Vec<String>) {
    match part {
        Value::Object(fields) => {
            queries.extend(
                fields
                    .get("expr")
                    .and_then(Value::as_str)
                    .map(str::to_owned),
            );
            fields.values().for_each(|field| queries_of(field, queries));
        }
        Value::Array(items) => items.iter().for_each(|item| queries_of(item, queries)),
        _ => {}
    }
}

fn encoded(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02x}")).collect()
}
