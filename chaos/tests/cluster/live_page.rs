//! The status page that every node serves, in a real browser, at desktop and at phone width.
//!
//! `SCREENSHOTS=DIR` saves screenshots. They are taken after five minutes of load, because the charts need a history.

use std::fs::File;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use futures::StreamExt;
use journal_client::{ReadJournal, Settings};
use local_cluster::{Cluster, Options, get};
use proto::Position;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::support::{append, eventually, skipped};

/// Widths of the screens in CSS pixels.
const DESKTOP: u32 = 1000;
const PHONE: u32 = 390;

/// The names of clients that tail the journal. The page shows each client by the name in its certificate.
const ADAPTERS: [&str; 3] = ["adapter-1", "adapter-2", "adapter-3"];

#[tokio::test]
async fn the_page_of_a_node_shows_a_lost_node_also_on_a_phone() {
    let program = concat!(env!("CARGO_MANIFEST_DIR"), "/../.ci/browser");
    let found = std::process::Command::new(program).stderr(Stdio::inherit()).output().unwrap();
    let program = String::from_utf8(found.stdout).unwrap().trim().to_owned();
    if program.is_empty() {
        return skipped("the page of a node: there is no browser");
    }
    // Other tests share the disk, and the page must not report it as degraded.
    let (flags, extra_clients) = (vec!["--disk-slow=10m".to_owned()], ADAPTERS.map(str::to_owned).to_vec());
    let options = Options { tls: true, extra_clients, flags, ..Options::default() };
    let cluster = Cluster::start(options).await.unwrap();
    let _load = load(&cluster).await;
    let address = cluster.node(0).metrics_endpoint();
    let samples = if std::env::var_os("SCREENSHOTS").is_some() { 60 } else { 2 };
    eventually("the nodes have a history", Duration::from_secs(600), async || history(address).await >= samples).await;

    let mut browser = Browser::start(&program).await;
    browser.open(address, DESKTOP).await;
    let expected = ["3 nodes, 1 journal", "no problems", "kubernetes", "sync p50", "append p50"];
    browser.wait_for_texts(&[&expected[..], &ADAPTERS, &[cluster.node(2).name()]].concat()).await;
    let points = browser.evaluate("document.querySelector('polyline').points.length").await;
    assert!(points.as_u64() >= Some(samples), "a curve has {points} points");
    assert_eq!(browser.too_wide(DESKTOP).await, json!([]));
    browser.take_screenshot("page.png").await;

    let lost = cluster.node(2);
    // Transfer the node's leaderships before killing it, so that the page shows only the lost node, and no election.
    let _ = cluster.client().unwrap().admin().transfer_all_leaders(&lost.endpoint().to_string(), None).await;
    lost.kill9();
    browser.open(address, PHONE).await;
    browser.wait_for_texts(&[&format!("node-down: {} does not answer", lost.name())]).await;
    assert_eq!(browser.too_wide(PHONE).await, json!([]));
    browser.take_screenshot("page-phone.png").await;
}

/// Appends to a journal and tails it, until the returned tasks are dropped.
async fn load(cluster: &Cluster) -> JoinSet<()> {
    let mut load = JoinSet::new();
    let journal = cluster.journal("kubernetes").await.unwrap();
    for name in ADAPTERS {
        let client = cluster.client_with_certificate(cluster.certificate_files(name), Settings::default()).unwrap();
        let journal = client.journal(&"kubernetes".parse().unwrap()).await.unwrap();
        let mut tail = journal.tail(Position(1)).await.unwrap();
        load.spawn(async move { while tail.next().await.is_some() {} });
    }
    load.spawn(async move {
        let entry = "x".repeat(1000);
        loop {
            let _ = append(&journal, &entry).await;
            sleep(Duration::from_millis(10)).await;
        }
    });
    load
}

/// The number of samples in the shortest of the per-node charts on the page.
async fn history(address: SocketAddr) -> u64 {
    let Ok(page) = get(address, "/status.json", Duration::from_secs(5)).await else { return 0 };
    let view: Value = serde_json::from_str(&page.body).unwrap_or_default();
    let nodes = view["history"].as_object().into_iter().flat_map(|nodes| nodes.values());
    nodes.map(|node| node["sync_p99_us"].as_array().map_or(0, Vec::len) as u64).min().unwrap_or(0)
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
            // The browser reads requests from file descriptor 3, and writes responses to descriptor 4.
            .args(["-c", "exec \"$0\" \"$@\" 3<&0 4>&1 </dev/null >/dev/null", program])
            .args(["--headless", "--remote-debugging-pipe", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage"])
            .args(["--hide-scrollbars", &format!("--user-data-dir={}", profile.path().display()), "about:blank"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let (requests, messages) = (process.stdin.take().unwrap(), process.stdout.take().unwrap());
        let messages = BufReader::new(messages);
        let mut browser = Browser { session: None, calls: 0, requests, messages, _process: process, _profile: profile };
        let tab = browser.call("Target.createTarget", json!({ "url": "about:blank" })).await;
        let attach = json!({ "targetId": tab["targetId"], "flatten": true });
        browser.session = Some(browser.call("Target.attachToTarget", attach).await["sessionId"].take());
        browser
    }

    /// Calls a method of the DevTools protocol, and returns the result.
    async fn call(&mut self, method: &str, params: Value) -> Value {
        self.calls += 1;
        let mut request = json!({ "id": self.calls, "method": method, "params": params });
        if let Some(session) = &self.session {
            request["sessionId"] = session.clone();
        }
        self.requests.write_all(format!("{request}\0").as_bytes()).await.unwrap();
        loop {
            let mut message = Vec::new();
            let read = timeout(Duration::from_secs(60), self.messages.read_until(0, &mut message)).await;
            read.unwrap_or_else(|_| panic!("the browser does not answer {method}")).unwrap();
            assert_eq!(message.pop(), Some(0), "the browser ended");
            let mut message: Value = serde_json::from_slice(&message).unwrap();
            // The answer carries the id of the request. Skip all other messages, which are the browser's events.
            if message["id"] == self.calls {
                assert!(message["error"].is_null(), "{method}: {message}");
                return message["result"].take();
            }
        }
    }

    async fn open(&mut self, address: SocketAddr, width: u32) {
        let screen = json!({ "width": width, "height": 800, "deviceScaleFactor": 1, "mobile": width == PHONE });
        self.call("Emulation.setDeviceMetricsOverride", screen).await;
        self.call("Page.navigate", json!({ "url": format!("http://{address}/") })).await;
    }

    async fn evaluate(&mut self, script: &str) -> Value {
        let script = json!({ "expression": script, "returnByValue": true });
        self.call("Runtime.evaluate", script).await["result"]["value"].take()
    }

    /// Waits until the page shows all these texts.
    async fn wait_for_texts(&mut self, texts: &[&str]) {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            let page = self.evaluate("document.body.innerText").await;
            let page = page.as_str().unwrap_or_default();
            let Some(missing) = texts.iter().find(|text| !page.contains(**text)) else { return };
            assert!(Instant::now() < deadline, "`{missing}` is not on the page:\n{page}");
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// The texts of all elements that extend beyond the right edge of the screen.
    async fn too_wide(&mut self, width: u32) -> Value {
        let is_too_wide = format!("it => it.getBoundingClientRect().right > {width}");
        let script =
            format!("[...document.body.querySelectorAll('*')].filter({is_too_wide}).map(it => it.textContent)");
        self.evaluate(&script).await
    }

    /// Writes the whole page as an image, if `SCREENSHOTS` names a directory.
    async fn take_screenshot(&mut self, name: &str) {
        let Some(dir) = std::env::var_os("SCREENSHOTS") else { return };
        let layout = self.call("Page.getLayoutMetrics", json!({})).await;
        let (width, height) = (&layout["cssContentSize"]["width"], &layout["cssContentSize"]["height"]);
        let clip = json!({ "x": 0, "y": 0, "width": width, "height": height, "scale": 1 });
        let image = self.call("Page.captureScreenshot", json!({ "clip": clip, "captureBeyondViewport": true })).await;
        let file = File::create(Path::new(&dir).join(name)).unwrap();
        let mut decoder = Command::new("base64").arg("-d").stdin(Stdio::piped()).stdout(file).spawn().unwrap();
        decoder.stdin.take().unwrap().write_all(image["data"].as_str().unwrap().as_bytes()).await.unwrap();
        assert!(decoder.wait().await.unwrap().success());
    }
}
