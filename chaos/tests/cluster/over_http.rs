//! Journals over HTTP, with curl: the answers in the table of standalone/log-api.md, and who gets
//! none of them.

use std::net::SocketAddr;

use journal_client::{Entry, Journal, OriginalEntryStamp, ReadJournal, TrimPolicy};
use local_cluster::check::traffic::read_all;
use local_cluster::{
    CertificateFiles, Cluster, Deployment, Options, Timers, certificate_files, eventually, run,
};
use proto::Position;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::checkpoints::checkpoint;
use crate::closed::replacement;
use crate::support::start_with_proxies;

#[derive(Debug)]
struct Answer {
    status: u16,
    location: String,
    /// The header `Journal-Identity`.
    identity: String,
    lines: Vec<Value>,
}

impl Answer {
    fn position(&self) -> u64 {
        self.lines[0]["position"]
            .as_u64()
            .unwrap_or_else(|| panic!("{self:?}"))
    }

    fn texts(&self) -> Vec<&str> {
        self.lines
            .iter()
            .filter_map(|line| line["text"].as_str())
            .collect()
    }

    #[track_caller]
    fn assert_rejected(&self, status: u16, reason: &str) {
        let body = self.lines.first().unwrap_or(&Value::Null);
        let is_explained = body["outcome"] == "rejected"
            && body["reason"] == reason
            && body["message"].is_string();
        assert!(
            self.status == status && is_explained,
            "expected {status} {reason}: {self:?}"
        );
    }
}

/// Runs curl with these arguments, which are separated by spaces. The status is 0 if there was no
/// answer.
async fn curl(arguments: String) -> Answer {
    let mut curl = tokio::process::Command::new("curl");
    let last_line = "\n%{http_code} %header{journal-identity} %{redirect_url}";
    curl.args(["-s", "-m", "100", "-w", last_line])
        .args(arguments.split_whitespace());
    let output = String::from_utf8(curl.output().await.unwrap().stdout).unwrap();
    let (body, last) = output.rsplit_once('\n').unwrap();
    let lines = body
        .lines()
        .map(|line| serde_json::from_str(line).unwrap_or(line.into()))
        .collect();
    let (identity, location) = last[4..].split_once(' ').unwrap();
    Answer {
        status: last[..3].parse().unwrap(),
        location: location.to_owned(),
        identity: identity.to_owned(),
        lines,
    }
}

/// Repeats a request until it has this status, because an election may come between.
async fn curl_until(status: u16, arguments: String) -> Answer {
    let has_status = async || {
        let answer = curl(arguments.clone()).await;
        if answer.status == status {
            Ok(answer)
        } else {
            Err(answer)
        }
    };
    eventually(&format!("status {status} for {arguments}"), has_status)
        .await
        .unwrap()
}

fn tls(CertificateFiles { ca, cert, key }: CertificateFiles) -> String {
    format!(
        "--cacert {} --cert {} --key {}",
        ca.display(),
        cert.display(),
        key.display()
    )
}

/// Sends these bytes, closes the sending side if `closes`, and returns all that the node sends.
async fn exchange(node: SocketAddr, request: &[u8], closes: bool) -> String {
    let mut stream = TcpStream::connect(node).await.unwrap();
    let mut answer = Vec::new();
    stream.write_all(request).await.unwrap();
    if closes {
        stream.shutdown().await.unwrap();
    }
    let _ = stream.read_to_end(&mut answer).await;
    String::from_utf8_lossy(&answer).into_owned()
}

#[tokio::test]
async fn each_request_gets_the_answer_of_the_table() {
    let flags = ["--segment-size=1MiB", "--entry-max=256KiB"]
        .map(String::from)
        .into();
    let cluster = Cluster::start(Options {
        nodes: Some(1),
        flags,
        ..Options::default()
    })
    .await
    .unwrap();
    let journal = cluster.journal("audit").await.unwrap();
    let node = cluster.node(0).endpoint();
    let ask = async |flags: &str, path: &str| {
        curl(format!("{flags} http://{node}/journals/{path}")).await
    };
    let file = |name: &str, content: Vec<u8>| {
        std::fs::write(cluster.dir().join(name), content).unwrap();
        format!("--data-binary @{}", cluster.dir().join(name).display())
    };

    let first = ask("-d first", "audit").await.position();
    let second = ask(
        "--http2-prior-knowledge -d second",
        &format!("audit?at={}", first + 1),
    )
    .await
    .position();
    let binary = ask(&file("binary", vec![0xff, 0]), "audit")
        .await
        .position();
    let read = ask("", &format!("audit?from={second}")).await;
    assert_eq!(
        (read.status, read.texts(), &read.lines[1]["hex"]),
        (200, vec!["second"], &json!("ff00"))
    );
    assert_eq!(read.lines[2..], [json!({ "to": binary + 1 })]);
    assert_eq!(
        ask("", &format!("audit?from={}", binary + 1)).await.lines,
        [json!({ "to": binary + 1 })]
    );

    ask("-d no", &format!("audit?at={binary}"))
        .await
        .assert_rejected(412, "conflict");
    ask("-d no", &format!("audit?at={}", binary + 100))
        .await
        .assert_rejected(400, "invalid");
    ask("", &format!("audit?from={}", binary + 100))
        .await
        .assert_rejected(400, "invalid");
    ask("-d no", "audit?att=1")
        .await
        .assert_rejected(400, "invalid");
    ask("", "audit?from=yesterday")
        .await
        .assert_rejected(400, "invalid");
    ask("-X PUT -d no", "audit")
        .await
        .assert_rejected(405, "invalid");
    for (flags, path) in [
        ("-d no", "absent"),
        ("", "absent"),
        ("", "system"),
        ("", "audit/"),
        ("", ""),
    ] {
        ask(flags, path)
            .await
            .assert_rejected(404, "no_such_journal");
    }
    let too_large = file("large", vec![b'x'; (256 << 10) + 1]);
    ask(&format!("-H Expect:100-continue {too_large}"), "audit")
        .await
        .assert_rejected(413, "too_large");
    ask(
        &format!("-H Transfer-Encoding:chunked {too_large}"),
        "audit",
    )
    .await
    .assert_rejected(413, "too_large");
    for flags in [
        "-H Origin:null -d no",
        "-H Origin:null",
        "-H Host:evil.example -d no",
        "-H Host:evil.example",
    ] {
        ask(flags, "audit").await.assert_rejected(403, "forbidden");
    }
    let cut_off = "POST /journals/audit HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\nno";
    assert!(
        !exchange(node, cut_off.as_bytes(), true)
            .await
            .contains("position")
    );
    for flags in ["", "-d no"] {
        let answer = curl(format!(
            "{flags} http://{}/journals/audit",
            cluster.node(0).metrics_endpoint()
        ))
        .await;
        assert!(
            [404, 405].contains(&answer.status) && answer.lines[0].is_string(),
            "{answer:?}"
        );
    }
    let all = ask("", "audit").await;
    assert_eq!(
        (all.texts(), all.lines.last()),
        (vec!["first", "second"], Some(&json!({ "to": binary + 1 })))
    );

    let start = journal.trim(Position(binary + 1)).await.unwrap().0;
    let trimmed = ask("", &format!("audit?from={first}")).await;
    trimmed.assert_rejected(410, "trimmed");
    assert_eq!(trimmed.lines[0]["start"], start);
    ask("-d no", &format!("audit?at={binary}"))
        .await
        .assert_rejected(412, "conflict");
    assert_eq!(ask("", "audit?from=0").await.status, 200);

    let client = cluster.client().unwrap();
    client
        .journal_or_create(&"small".parse().unwrap(), TrimPolicy::Free, 2 << 20)
        .await
        .unwrap();
    let largest = file("largest", vec![b'x'; 256 << 10]);
    let mut answers = Vec::new();
    for _ in 0..10 {
        answers.push(ask(&largest, "small").await);
    }
    answers[9].assert_rejected(507, "quota");
    assert_eq!(
        ask("", "small").await.texts().len(),
        answers.iter().filter(|answer| answer.status == 200).count()
    );

    let etcd = client
        .journal_or_create(&"kubernetes".parse().unwrap(), TrimPolicy::Checkpointed, 0)
        .await
        .unwrap();
    checkpoint(&etcd, "state").await;
    let tail = etcd.check_tail().await.unwrap().tail;
    for flags in ["", "-d no"] {
        ask(flags, "kubernetes")
            .await
            .assert_rejected(403, "forbidden");
        let groups = cluster
            .status(0)
            .await
            .unwrap()
            .groups
            .into_iter()
            .filter_map(|group| group.journal);
        let pieces = groups
            .into_iter()
            .find(|it| it.parent == etcd.id().0)
            .unwrap();
        for name in [pieces.name.replace('#', "%23"), pieces.id.to_string()] {
            assert!(
                [403, 404].contains(&ask(flags, &name).await.status),
                "{name}"
            );
        }
    }
    assert_eq!(etcd.check_tail().await.unwrap().tail, tail);
}

/// A filling gives the entries their times: one, two and three o'clock on the first day of 1970.
#[tokio::test]
async fn a_read_begins_at_the_tail_or_a_time_and_has_a_limit() {
    let options = Options {
        nodes: Some(1),
        ..Options::default()
    };
    let cluster = Cluster::start(options).await.unwrap();
    // The cluster has a leader once this journal exists.
    cluster.journal("audit").await.unwrap();
    let client = cluster.client().unwrap();
    let admin = client.admin();
    let filling = admin.begin_filling(replacement("audit")).await.unwrap();
    let journal = client.journal_with_id(filling.journal().id());
    let mut positions = Vec::new();
    for hour in 1..=3_u64 {
        let origin = OriginalEntryStamp {
            time_ms: hour * 3_600_000,
            writer: "earlier".into(),
        };
        let entry = Entry {
            origin: Some(Box::new(origin)),
            ..Entry::new(hour.to_string())
        };
        positions.push(filling.journal().append(entry).await.unwrap().0);
    }
    filling.publish().await.unwrap();
    let url = format!("http://{}/journals/audit", cluster.node(0).endpoint());
    let read = async |query: &str| curl(format!("{url}?{query}")).await;

    let tail = journal.check_tail().await.unwrap().tail.0;
    let at_tail = [json!({ "to": tail })];
    assert_eq!(read("from=tail").await.lines, at_tail);
    assert_eq!(read("from=1h+ago").await.lines, at_tail);
    let midnight = "from=1970-01-01T00:00:00Z";
    let two_o_clock = "from=1970-01-01T02:00:00.000Z";
    assert_eq!(read(midnight).await.texts(), ["1", "2", "3"]);
    assert_eq!(read(two_o_clock).await.texts(), ["2", "3"]);

    let page = read("limit=2").await;
    assert_eq!(page.texts(), ["1", "2"]);
    let to = &page.lines.last().unwrap()["to"];
    assert_eq!(read(&format!("from={to}&limit=2")).await.texts(), ["3"]);
    assert_eq!(read("follow&limit=1").await.texts(), ["1"]);

    journal.trim(Position(positions[1])).await.unwrap();
    let trimmed = read(midnight).await;
    trimmed.assert_rejected(410, "trimmed");
    assert_eq!(trimmed.lines[0]["start"], positions[1]);
    assert_eq!(read("from=1970-01-01T02:30:00Z").await.texts(), ["3"]);
}

#[tokio::test]
async fn a_condition_with_an_identity_does_not_survive_a_restore() {
    let options = Options {
        nodes: Some(1),
        ..Options::default()
    };
    let cluster = Cluster::start(options).await.unwrap();
    cluster.journal("audit").await.unwrap();
    let url = format!("http://{}/journals/audit", cluster.node(0).endpoint());
    let appended = curl_until(200, format!("-d old {url}")).await;
    let at = appended.position() + 1;
    let old = appended.identity;
    assert_eq!(curl(format!("{url}?identity={old}")).await.identity, old);

    // The replacement has other entries below `at`, and none from there on.
    let admin = cluster.client().unwrap().admin();
    let filling = admin.begin_filling(replacement("audit")).await.unwrap();
    while filling.journal().check_tail().await.unwrap().tail.0 < at {
        let unseen = Entry::new("unseen");
        filling.journal().append(unseen).await.unwrap();
    }
    filling.publish().await.unwrap();
    curl(format!("-d no {url}?at={at}&identity={old}"))
        .await
        .assert_rejected(409, "replaced");
    curl(format!("{url}?from={at}&identity={old}"))
        .await
        .assert_rejected(409, "replaced");

    let new = curl(url.clone()).await.identity;
    curl(format!("-d yes {url}?at={at}&identity={new}"))
        .await
        .position();
}

#[tokio::test]
async fn a_leader_that_is_cut_off_keeps_the_three_outcomes_apart() {
    let (cluster, journal, leader) = start_with_proxies("audit", Timers::Calm).await;
    let url = |number: usize| format!("http://{}/journals/audit", cluster.node(number).endpoint());
    let read = curl_until(200, url(leader)).await;
    let at = read.lines.last().unwrap()["to"].as_u64().unwrap();
    let mut follower = tokio::process::Command::new("curl");
    follower
        .args(["-sN", &format!("{}?follow", url(leader))])
        .stdout(std::process::Stdio::piped());
    let mut follower = follower.kill_on_drop(true).spawn().unwrap();
    follower.stdout.as_mut().unwrap().read_u8().await.unwrap();

    // The entry arrives before the leader notices its isolation.
    cluster.isolate(leader);
    let request = format!(
        "POST /journals/audit?at={at} HTTP/1.0\r\nHost: localhost\r\nContent-Length: 4\r\n\r\nonce"
    );
    let answer = exchange(cluster.node(leader).endpoint(), request.as_bytes(), false).await;
    assert!(
        answer.starts_with("HTTP/1.0 504") && answer.contains(r#"{"outcome":"unknown","reason":"#),
        "{answer}"
    );
    assert_eq!(
        curl_until(503, format!("-d no {}", url(leader)))
            .await
            .lines[0]["outcome"],
        "rejected"
    );
    assert_eq!(
        curl(url(leader)).await.status,
        503,
        "a read must not be stale"
    );
    let followed = follower.wait_with_output().await.unwrap();
    let lines = String::from_utf8_lossy(&followed.stdout);
    assert!(
        !followed.status.success() && lines.lines().last().unwrap().contains("reason"),
        "{lines}"
    );

    // Until the others have elected a leader, they redirect to the old one.
    curl_until(200, format!("-L -d once {}?at={at}", url((leader + 1) % 3))).await;
    cluster.heal();
    let redirected = curl_until(307, format!("-d no {}?at=1", url(leader))).await;
    redirected.assert_rejected(307, "not_leader");
    assert!(
        (0..3).any(|other| other != leader && redirected.location == url(other) + "?at=1"),
        "{redirected:?}"
    );
    let entries = read_all(&journal).await.unwrap();
    assert_eq!(
        entries
            .iter()
            .map(|(_, payload)| &payload[..])
            .collect::<Vec<_>>(),
        [&b"first"[..], b"once"]
    );
}

#[tokio::test]
async fn certificates_and_rules_apply_to_http() {
    let dir = tempfile::tempdir().unwrap();
    let rule = |who: &str, may: &str| {
        format!("[[rule]]\nwho = ['{who}']\nmay = ['{may}']\njournals = ['audit', 'system']\n")
    };
    let rules = dir.path().join("rules.toml");
    std::fs::write(
        &rules,
        rule("writer", "append") + &rule("reader", "read") + &rule("operator", "administer"),
    )
    .unwrap();
    let flags = vec![format!("--rules={}", rules.display())];
    let extra_clients = vec!["writer".into(), "reader".into()];
    let options = Options {
        nodes: Some(1),
        tls: true,
        flags,
        extra_clients,
        ..Options::default()
    };
    let cluster = Cluster::start(options).await.unwrap();
    cluster.journal("audit").await.unwrap();
    let url = format!("https://{}/journals/", cluster.node(0).endpoint());
    let ask = async |who: &str, flags: &str, name: &str| {
        curl(format!(
            "{} {flags} {url}{name}",
            tls(cluster.certificate_files(who).unwrap())
        ))
        .await
    };

    ask(
        "writer",
        "--http1.1 -H Host:journal.example.org -d yes",
        "audit",
    )
    .await
    .position();
    ask("writer", "-H Origin:https://evil.example -d no", "audit")
        .await
        .assert_rejected(403, "forbidden");
    // The refusal is known before the body has arrived. It must reach the client all the same.
    let body = dir.path().join("body");
    std::fs::write(&body, "no".repeat(100_000)).unwrap();
    let slowly = format!("--http2 --limit-rate 200k -d @{}", body.display());
    ask("writer", &slowly, "audit?mistyped")
        .await
        .assert_rejected(400, "invalid");
    ask("writer", "", "audit")
        .await
        .assert_rejected(403, "forbidden");
    ask("reader", "-d no", "audit")
        .await
        .assert_rejected(403, "forbidden");
    // A caller without a rule does not learn which journals exist.
    ask("reader", "", "absent")
        .await
        .assert_rejected(403, "forbidden");
    assert_eq!(curl(format!("--insecure -d no {url}audit")).await.status, 0);
    let read = ask("reader", "", "audit").await;
    assert_eq!(
        (read.texts(), &read.lines[0]["writer"]),
        (vec!["yes"], &json!("writer"))
    );
}

/// A member's peer port does the handshake, so its node must be told that a connection has TLS, and
/// whose certificate it has.
#[tokio::test]
async fn members_serve_http_at_their_peer_ports() {
    for (setup, host) in [
        (Deployment::drop_in(3).tls(), 200),
        (Deployment::drop_in(1), 403),
    ] {
        let members = setup.start().await.unwrap();
        let mut create = members.tool("journal", &["--timeout=60s", "create", "audit"]);
        run(&mut create).unwrap();
        let files = certificate_files(&members.dir().join("tls"), members[0].name());
        let has_tls = files.cert.exists();
        let writer = if has_tls { members[0].name() } else { "" };
        let flags = if has_tls {
            format!("-L {}", tls(files))
        } else {
            String::new()
        };
        for (member, version) in members.iter().zip(["--http1.1", "--http2", "--http1.1"]) {
            let url = format!("{flags} {version} {}/journals", member.peer_url());
            curl_until(200, format!("-d {} {url}/audit", member.name())).await;
            let read = curl_until(200, format!("{url}/audit")).await;
            assert_eq!(read.texts().last(), Some(&member.name()));
            let last = read.lines.iter().rfind(|line| line["text"].is_string());
            assert_eq!(last.unwrap()["writer"], writer);
            curl_until(host, format!("-H Host:journal.example.org {url}/audit")).await;
            curl(format!("{url}/kubernetes"))
                .await
                .assert_rejected(403, "forbidden");
            curl(format!("-d no {url}/kubernetes"))
                .await
                .assert_rejected(403, "forbidden");
        }
    }
}
