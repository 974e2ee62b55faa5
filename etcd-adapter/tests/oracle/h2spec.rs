//! h2spec, the conformance tests of HTTP/2, against an adapter.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};

use etcd_server::adapter::Adapter;
use etcd_server::config::Config;
use local_cluster::peer;

/// The h2spec tests that may fail. Each is given by its section and the beginning of its
/// description.
const ACCEPTED: &[(&str, &str)] = &[
    // The adapter treats a connection without the HTTP/2 preface as HTTP/1.1.
    ("http2/3.5", "Sends invalid connection preface"),
    // The remaining tests send an invalid frame on a stream, and expect an error. But the adapter
    // may have answered and closed the stream before that frame arrives, and then ignores the
    // frame.
    (
        "http2/6.9",
        "Sends a WINDOW_UPDATE frame with a flow control window increment of 0 on a stream",
    ),
    (
        "http2/6.9.1",
        "Sends multiple WINDOW_UPDATE frames increasing the flow control window to above 2^31-1 on a stream",
    ),
    ("http2/5.1", "half closed (remote): "),
    ("http2/5.1", "closed: "),
    (
        "http2/6.1",
        "Sends a DATA frame on the stream that is not in",
    ),
    (
        "http2/8.1",
        "Sends a second HEADERS frame without the END_STREAM flag",
    ),
    (
        "http2/8.1.2.1",
        "Sends a HEADERS frame that contains a pseudo-header field as trailers",
    ),
    (
        "http2/8.1.2.6",
        "Sends a HEADERS frame with the &#34;content-length&#34; header field which does not equal",
    ),
];

/// The failed tests of a JUnit report: their sections and descriptions.
fn failed(report: &str) -> BTreeSet<(String, String)> {
    let cases = report
        .split("<testcase ")
        .skip(1)
        .filter_map(|case| case.split("</testcase>").next());
    let attribute = |case: &str, name: &str| {
        let (_, rest) = case.split_once(&format!("{name}=\"")).unwrap();
        rest.split('"').next().unwrap().to_owned()
    };
    let failed = cases.filter(|case| case.contains("<failure>") || case.contains("<error>"));
    failed
        .map(|case| (attribute(case, "package"), attribute(case, "classname")))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn h2spec_finds_no_failure_that_is_not_accepted() {
    let Some(program) = peer("h2spec") else {
        return;
    };
    let urls = [
        "--listen-client-urls=http://127.0.0.1:0",
        "--advertise-client-urls=http://127.0.0.1:0",
    ];
    // Set a limit, because h2spec opens as many streams as the server allows.
    let args = [
        "etcd-adapter",
        "--ephemeral",
        "--max-concurrent-streams=100",
    ]
    .into_iter()
    .chain(urls);
    let adapter = Adapter::start(Config::load(args, Default::default()).unwrap())
        .await
        .unwrap();
    let port = adapter.addresses[0].rsplit(':').next().unwrap().to_owned();
    let folder = tempfile::tempdir().unwrap();
    let report = folder.path().join("report.xml");
    let mut command = Command::new(program);
    command
        .args(["-p", &port, "-o", "1", "-j"])
        .arg(&report)
        .stdout(Stdio::null());
    tokio::task::spawn_blocking(move || command.status().unwrap())
        .await
        .unwrap();
    let report = std::fs::read_to_string(report).unwrap();
    assert!(report.matches("<testcase ").count() > 100, "{report}");
    let is_accepted = |(section, test): &(String, String)| {
        ACCEPTED
            .iter()
            .any(|(accepted, begin)| section == accepted && test.starts_with(begin))
    };
    let failed: Vec<_> = failed(&report)
        .into_iter()
        .filter(|test| !is_accepted(test))
        .collect();
    assert!(failed.is_empty(), "{failed:#?}");
}
