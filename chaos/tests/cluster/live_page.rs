//! The status pages of nodes and adapters, in a real browser, at desktop and at phone width, and
//! `etcd-adapter status`.
//!
//! `SCREENSHOTS=DIR` saves screenshots. Those of a node are taken after five minutes of load,
//! because the charts need a history.

use std::fs::File;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use futures::StreamExt;
use journal_client::{ClientSettings, ReadJournal};
use local_cluster::{
    Cluster, Deployment, Options, PATIENCE, Setup, eventually, get, let_pass, run,
};
use proto::Position;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::support::{append, skipped};

/// Widths of the screens in CSS pixels.
const DESKTOP: u32 = 1000;
const PHONE: u32 = 390;

const WELL: &str = "All is well.";
const AT_RISK: &str = "Writes work, but a failure would stop them: only";
const NODES_AT_RISK: &str = "The nodes accept writes, but a failure would stop them: only";
const STOPPED: &str = "Writes have stopped: 2 of 3 voters cannot be reached.";
/// A script that returns the leader and the lag of each journal on the page.
const LEADERS_AND_LAGS: &str = "[...document.querySelectorAll('#journals tr')].slice(1)\
    .map(row => `${row.cells[1].textContent} ${row.cells[5].textContent}`)";

/// The names of clients that tail the journal. The page shows each client by the name in its
/// certificate.
const ADAPTERS: [&str; 3] = ["adapter-1", "adapter-2", "adapter-3"];

#[tokio::test]
async fn the_page_of_a_node_shows_a_lost_node_also_on_a_phone() {
    let Some(program) = find_browser() else {
        return skipped("the page of a node: there is no browser");
    };
    let extra_clients = ADAPTERS.map(str::to_owned).to_vec();
    let options = Options {
        tls: true,
        extra_clients,
        ..Options::default()
    };
    let cluster = Cluster::start(options).await.unwrap();
    let _load = load(&cluster).await;
    let address = cluster.node(0).metrics_endpoint();
    let samples = if std::env::var_os("SCREENSHOTS").is_some() {
        60
    } else {
        2
    };
    for sample in 1..=samples {
        eventually("the history grows", async || {
            history(address).await >= sample
        })
        .await
        .unwrap();
    }

    let mut browser = Browser::start(&program).await;
    browser.open(address, DESKTOP).await;
    let expected = [
        "3 nodes, 1 journal",
        "All is well with the nodes.",
        "kubernetes",
        "sync p50",
        "append p50",
    ];
    browser
        .wait_for_texts(&[&expected[..], &ADAPTERS, &[cluster.node(2).name()]].concat())
        .await;
    let points = browser
        .evaluate("document.querySelector('polyline').points.length")
        .await;
    assert!(
        points.as_u64() >= Some(samples),
        "a curve has {points} points"
    );
    assert_eq!(browser.too_wide(DESKTOP).await, json!([]));
    browser.take_screenshot("page.png").await;

    let lost = cluster.node(2);
    // Transfer the node's leaderships before killing it, so that the page shows only the lost node,
    // and no election.
    let _ = cluster
        .client()
        .unwrap()
        .admin()
        .transfer_all_leaders(&lost.endpoint().to_string(), None)
        .await;
    lost.kill9();
    browser.open(address, PHONE).await;
    let down = format!("node-down: {} does not answer", lost.name());
    browser
        .wait_for_texts(&[NODES_AT_RISK, &down, &format!("unknown ({})", lost.name())])
        .await;
    assert_eq!(browser.too_wide(PHONE).await, json!([]));
    browser.take_screenshot("page-phone.png").await;

    cluster.node(1).kill9();
    browser.wait_for_texts(&[STOPPED]).await;
    browser.wait_for_no_leaders().await;
    let links = "[...document.querySelectorAll('#verdict a')].map(it => it.href).join(' ')";
    let links = browser.evaluate(links).await.to_string();
    assert!(
        links.contains("/docs/troubleshooting/quorum-loss.md"),
        "{links}"
    );
    browser.take_screenshot("page-stopped.png").await;
}

#[tokio::test]
async fn standalone_adapters_show_the_whole_system_in_three_states() {
    show_three_states(Deployment::standalone(2), "standalone").await;
}

#[tokio::test]
async fn members_show_the_whole_system_in_three_states() {
    show_three_states(Deployment::drop_in(3), "members").await;
}

/// Checks the first server's page and the command while all is well, after one failure, and without
/// a majority.
async fn show_three_states(setup: Setup, name: &str) {
    let Some(program) = find_browser() else {
        return skipped("the page of an adapter: there is no browser");
    };
    let deployment = setup.tls().prepare().await.unwrap();
    std::fs::create_dir(deployment.archive()).unwrap();
    if !deployment.has_nodes() {
        deployment[0].set_variable("ETCD_ARCHIVE", &deployment.archive());
        deployment[0].set_variable("ETCD_ARCHIVE_EVERY", "1s");
    }
    deployment.start().await.unwrap();
    let _archiver = deployment.has_nodes().then(|| {
        deployment
            .archiver(&["--every=1s", "--verify-every=0s"])
            .unwrap()
    });
    let first = &deployment[0];
    let last = deployment.last().unwrap();
    for key in [
        "/registry/namespaces/kube-system",
        "/registry/pods/payroll/pod",
    ] {
        first.client().put(key, "value").await.unwrap();
    }
    let status = |args: &[&str]| {
        let mut command = deployment.tool("etcd-adapter", &["status"]);
        let files = first.client_certificate().unwrap();
        command
            .env("ETCDCTL_CACERT", files.ca)
            .env("ETCDCTL_CERT", files.cert)
            .env("ETCDCTL_KEY", files.key);
        if !deployment.has_nodes() {
            command
                .env_remove("JOURNAL_ENDPOINTS")
                .env("ETCD_DATA_DIR", first.data_dir());
        }
        command
            .args(["--endpoints", &first.client_url()])
            .args(args);
        command
    };
    let mut browser = Browser::start(&program).await;
    let mut shows = async |state: &str, width, sentence: &str, texts: &[&str]| {
        browser.open(first.metrics_endpoint(), width).await;
        browser.wait_for_texts(&[&[sentence], texts].concat()).await;
        assert_eq!(browser.too_wide(width).await, json!([]));
        browser
            .take_screenshot(&format!("{name}-{state}.png"))
            .await;
        let (checked, printed) =
            printed_once(status(&["--check"]), |it| it.starts_with(sentence)).await;
        assert_eq!(checked, sentence == WELL, "{printed}");
    };

    let (_, printed) = printed_once(status(&[]), |it| {
        it.starts_with(WELL) && it.contains("the archive can restore")
    })
    .await;
    assert!(
        printed.contains("LARGEST KINDS") && printed.contains("\npods "),
        "{printed}"
    );
    shows(
        "well",
        DESKTOP,
        WELL,
        &[
            last.name(),
            "events",
            "The last moment that the archive can restore is",
            "kube-journal",
            "revision ",
        ],
    )
    .await;
    let page = first.page("/status.json").await.unwrap().body;
    assert!(
        page.contains("events") && !page.contains("/registry") && !page.contains("payroll"),
        "{page}"
    );

    // Without a certificate for clients, the command shows this machine's page, unless another
    // cluster is meant.
    let local = |nodes: &str| {
        let mut command = deployment.tool(
            "etcd-adapter",
            &["status", "--endpoints", &first.endpoint().to_string()],
        );
        command.env(
            "ETCD_LISTEN_METRICS_URLS",
            format!("http://{}", first.metrics_endpoint()),
        );
        command.env("JOURNAL_ENDPOINTS", nodes);
        command
    };
    printed_once(local(&deployment.journal_endpoints()[0]), |it| {
        it.contains("only the status page")
    })
    .await;
    let incomplete =
        |it: &str| it.contains("the check is incomplete") && it.contains("gives no status");
    let mut check = local(&deployment.journal_endpoints()[0]);
    check.arg("--check");
    assert!(!printed_once(check, incomplete).await.0);
    let other = run(&mut local(&deployment.free_address().to_string())).unwrap_err();
    assert!(
        other.starts_with("It is unknown whether writes work"),
        "{other}"
    );

    last.kill9();
    let trouble = if deployment.has_nodes() {
        format!("adapter-down: {} writes nothing", last.name())
    } else {
        format!("node-down: {} does not answer", last.name())
    };
    shows("at-risk", PHONE, AT_RISK, &[&trouble]).await;

    if deployment.has_nodes() {
        (1..3).for_each(|number| deployment.cluster().node(number).kill9());
    } else {
        deployment[1].kill9();
    }
    shows(
        "stopped",
        DESKTOP,
        STOPPED,
        &["troubleshooting/quorum-loss.md", "may be stale"],
    )
    .await;
    browser.wait_for_no_leaders().await;
    printed_once(deployment.tool("journal", &["status"]), |it| {
        it.starts_with(STOPPED)
    })
    .await;

    first.kill9();
    browser
        .wait_for_texts(&["It is unknown whether writes work"])
        .await;
    assert_eq!(
        browser
            .evaluate("document.body.innerText.includes('leader')")
            .await,
        json!(false)
    );
}

/// Repeats a command until it prints what is expected. Returns whether it succeeded then, and what
/// it printed.
async fn printed_once(
    mut command: std::process::Command,
    is_expected: impl Fn(&str) -> bool,
) -> (bool, String) {
    let prints = async || {
        let ran = run(&mut command);
        let has_succeeded = ran.is_ok();
        let (Ok(printed) | Err(printed)) = ran;
        if is_expected(&printed) {
            Ok((has_succeeded, printed))
        } else {
            Err(printed)
        }
    };
    eventually("the command prints what is expected", prints)
        .await
        .unwrap()
}

fn find_browser() -> Option<String> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../.ci/peers/browser");
    let found = std::process::Command::new(script)
        .stderr(Stdio::inherit())
        .output()
        .unwrap();
    Some(String::from_utf8(found.stdout).unwrap().trim().to_owned())
        .filter(|program| !program.is_empty())
}

/// Appends to a journal and tails it, until the returned tasks are dropped.
async fn load(cluster: &Cluster) -> JoinSet<()> {
    let mut load = JoinSet::new();
    let journal = cluster.journal("kubernetes").await.unwrap();
    for name in ADAPTERS {
        let client = cluster
            .client_with_certificate(cluster.certificate_files(name), ClientSettings::default())
            .unwrap();
        let journal = client
            .journal(&"kubernetes".parse().unwrap())
            .await
            .unwrap();
        let mut tail = journal.tail(Position(1)).await.unwrap();
        load.spawn(async move { while tail.next().await.is_some() {} });
    }
    load.spawn(async move {
        let entry = "x".repeat(1000);
        loop {
            let _ = append(&journal, &entry).await;
            let_pass(Duration::from_millis(10), "the pace of the load").await;
        }
    });
    load
}

/// The number of samples in the shortest of the per-node charts on the page.
async fn history(address: SocketAddr) -> u64 {
    let Ok(page) = get(address, "/status.json", PATIENCE).await else {
        return 0;
    };
    let view: Value = serde_json::from_str(&page.body).unwrap_or_default();
    let nodes = view["history"]
        .as_object()
        .into_iter()
        .flat_map(|nodes| nodes.values());
    nodes
        .map(|node| node["sync_p99_us"].as_array().map_or(0, Vec::len) as u64)
        .min()
        .unwrap_or(0)
}

/// Chromium with one tab, driven by the DevTools protocol. Dropping this value kills the browser.
struct Browser {
    /// The DevTools session of the tab, once the tab is open.
    session: Option<Value>,
    calls: u64,
    requests: ChildStdin,
    messages: BufReader<ChildStdout>,
    _process: Child,
    _profile: TempDir,
}

impl Browser {
    async fn start(program: &str) -> Browser {
        let profile = tempfile::tempdir().unwrap();
        let mut process = Command::new("sh")
            // The browser reads requests from file descriptor 3, and writes responses to
            // descriptor 4.
            .args([
                "-c",
                "exec \"$0\" \"$@\" 3<&0 4>&1 </dev/null >/dev/null",
                program,
            ])
            .args([
                "--headless",
                "--remote-debugging-pipe",
                "--no-sandbox",
                "--disable-gpu",
                "--disable-dev-shm-usage",
            ])
            .args([
                "--hide-scrollbars",
                &format!("--user-data-dir={}", profile.path().display()),
                "about:blank",
            ])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let requests = process.stdin.take().unwrap();
        let messages = process.stdout.take().unwrap();
        let messages = BufReader::new(messages);
        let mut browser = Browser {
            session: None,
            calls: 0,
            requests,
            messages,
            _process: process,
            _profile: profile,
        };
        let tab = browser
            .call("Target.createTarget", json!({ "url": "about:blank" }))
            .await;
        let attach = json!({ "targetId": tab["targetId"], "flatten": true });
        browser.session =
            Some(browser.call("Target.attachToTarget", attach).await["sessionId"].take());
        browser
    }

    /// Calls a method of the DevTools protocol, and returns the result.
    async fn call(&mut self, method: &str, params: Value) -> Value {
        self.calls += 1;
        let mut request = json!({ "id": self.calls, "method": method, "params": params });
        if let Some(session) = &self.session {
            request["sessionId"] = session.clone();
        }
        self.requests
            .write_all(format!("{request}\0").as_bytes())
            .await
            .unwrap();
        loop {
            let mut message = Vec::new();
            let read = timeout(PATIENCE, self.messages.read_until(0, &mut message)).await;
            read.unwrap_or_else(|_| panic!("the browser does not answer {method}"))
                .unwrap();
            assert_eq!(message.pop(), Some(0), "the browser ended");
            let mut message: Value = serde_json::from_slice(&message).unwrap();
            // The answer carries the id of the request. Skip all other messages, which are the
            // browser's events.
            if message["id"] == self.calls {
                assert!(message["error"].is_null(), "{method}: {message}");
                return message["result"].take();
            }
        }
    }

    async fn open(&mut self, address: SocketAddr, width: u32) {
        let screen = json!({ "width": width, "height": 800, "deviceScaleFactor": 1, "mobile": width == PHONE });
        self.call("Emulation.setDeviceMetricsOverride", screen)
            .await;
        self.call(
            "Page.navigate",
            json!({ "url": format!("http://{address}/") }),
        )
        .await;
    }

    async fn evaluate(&mut self, script: &str) -> Value {
        let script = json!({ "expression": script, "returnByValue": true });
        self.call("Runtime.evaluate", script).await["result"]["value"].take()
    }

    /// Waits until the page shows all these texts.
    async fn wait_for_texts(&mut self, texts: &[&str]) {
        let shows_all = async || {
            let page = self.evaluate("document.body.innerText").await;
            let page = page.as_str().unwrap_or_default().to_owned();
            if texts.iter().all(|text| page.contains(text)) {
                Ok(())
            } else {
                Err(page)
            }
        };
        eventually(&format!("the page shows {texts:?}"), shows_all)
            .await
            .unwrap();
    }

    /// Waits until the page shows neither a leader nor a lag for any journal.
    async fn wait_for_no_leaders(&mut self) {
        let shows_none = async || {
            let distinct = format!("[...new Set({LEADERS_AND_LAGS})]");
            self.evaluate(&distinct).await == json!(["none unknown"])
        };
        eventually("the page shows no leader", shows_none)
            .await
            .unwrap();
    }

    /// The texts of all elements that extend beyond the right edge of the screen.
    async fn too_wide(&mut self, width: u32) -> Value {
        let is_too_wide = format!("it => it.getBoundingClientRect().right > {width}");
        let script = format!(
            "[...document.body.querySelectorAll('*')].filter({is_too_wide}).map(it => it.textContent)"
        );
        self.evaluate(&script).await
    }

    /// Writes the whole page as an image, if `SCREENSHOTS` names a directory.
    async fn take_screenshot(&mut self, name: &str) {
        let Some(dir) = std::env::var_os("SCREENSHOTS") else {
            return;
        };
        let layout = self.call("Page.getLayoutMetrics", json!({})).await;
        let width = &layout["cssContentSize"]["width"];
        let height = &layout["cssContentSize"]["height"];
        let clip = json!({ "x": 0, "y": 0, "width": width, "height": height, "scale": 1 });
        let image = self
            .call(
                "Page.captureScreenshot",
                json!({ "clip": clip, "captureBeyondViewport": true }),
            )
            .await;
        let file = File::create(Path::new(&dir).join(name)).unwrap();
        let mut decoder = Command::new("base64")
            .arg("-d")
            .stdin(Stdio::piped())
            .stdout(file)
            .spawn()
            .unwrap();
        decoder
            .stdin
            .take()
            .unwrap()
            .write_all(image["data"].as_str().unwrap().as_bytes())
            .await
            .unwrap();
        assert!(decoder.wait().await.unwrap().success());
    }
}
