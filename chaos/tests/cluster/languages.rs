//! The examples of standalone/log-api.md, and what grpc-go sees of a journal.

use std::process::Command;

use journal_client::{Entry, Journal, ReadJournal};
use local_cluster::installed::DocPage;
use local_cluster::{Cluster, Deployment, Options, eventually, peer, run, sibling_program};
use serde_json::Value;

fn page() -> DocPage {
    DocPage::read("standalone/log-api.md")
}

/// One node has no elections, so the positions are those of the page.
#[tokio::test]
async fn the_curl_commands_print_what_the_page_shows() {
    let deployment = Deployment::standalone(0).nodes(Options {
        nodes: Some(1),
        ..Options::default()
    });
    let deployment = deployment.start().await.unwrap();
    let node = &deployment.journal_endpoints()[0];
    let shell = |text| {
        let commands = page()
            .block("With curl", text)
            .replace("127.0.0.1:7400", node);
        let programs =
            r#"journal() { "$TOOL" "$@" >/dev/null; }; curl() { command curl -sS "$@"; }"#;
        let mut shell = Command::new("sh");
        shell
            .args(["-ec", &format!("{programs}\n{commands}")])
            .env("JOURNAL_ENDPOINTS", node);
        shell.env("TOOL", sibling_program("journal").unwrap());
        shell
    };
    let without_times = |text: &str| {
        let mut lines: Vec<Value> = text
            .lines()
            .map(|line| serde_json::from_str(line).expect(text))
            .collect();
        lines
            .iter_mut()
            .for_each(|line| line["time"] = line["time"].is_string().into());
        lines
    };
    deployment.cluster().journal("greetings").await.unwrap();
    let printed = run(&mut shell("journal create")).unwrap();
    assert_eq!(
        without_times(&printed),
        without_times(&page().block("With curl", "position"))
    );

    let follower = deployment.spawn(shell("follow")).unwrap();
    follower.wait_printed(r#""text":"world"}"#).await.unwrap();
    run(&mut deployment.tool("journal", &["append", "greetings", "later"])).unwrap();
    follower.wait_printed(r#""text":"later"}"#).await.unwrap();
    let by_tool =
        run(&mut deployment.tool("journal", &["tail", "greetings", "--json", "--from=3"])).unwrap();
    assert!(
        by_tool
            .lines()
            .all(|line| follower.printed().contains(line)),
        "{by_tool}"
    );
    deployment.stop().await.unwrap();
    follower
        .finish()
        .await
        .expect_err("a follow that ends is no success");
}

#[tokio::test]
async fn the_python_example_gives_out_each_ticket_once() {
    const PROGRAMS: usize = 4;
    const TICKETS: usize = 15;
    let Some(clients) = peer("python") else {
        return;
    };
    let deployment = Deployment::standalone(0).start().await.unwrap();
    let cluster = deployment.cluster();
    let example = include_str!("../../../journal-client/examples/ticket.py");
    let journal = cluster.journal("tickets").await.unwrap();
    let start = |_| {
        let mut python = Command::new("python3");
        python
            .args(["-c", &example.repeat(TICKETS)])
            .args(cluster.endpoints());
        python
            .env("PYTHONPATH", clients.parent().unwrap())
            .env("PYTHONUNBUFFERED", "1");
        deployment.spawn(python).unwrap()
    };
    let programs: Vec<_> = (0..PROGRAMS).map(start).collect();
    eventually("tickets are taken", async || {
        journal.check_tail().await.is_ok_and(|it| it.tail.0 > 6)
    })
    .await
    .unwrap();
    cluster
        .node(cluster.leader_of(journal.id()).await.unwrap())
        .kill9();
    let mut tickets = Vec::new();
    for program in programs {
        tickets.extend(
            program
                .finish()
                .await
                .unwrap()
                .lines()
                .filter_map(|line| line.parse::<usize>().ok()),
        );
    }
    tickets.sort_unstable();
    assert_eq!(tickets, Vec::from_iter(1..=PROGRAMS * TICKETS));
}

#[tokio::test]
async fn go_sees_refusals_health_and_reflection() {
    let Some(programs) = peer("journal") else {
        return;
    };
    let cluster = Cluster::start(Options::default()).await.unwrap();
    let greetings = cluster.journal("greetings").await.unwrap();
    let large = cluster.journal("large").await.unwrap();
    let first = greetings.append(Entry::new("first")).await.unwrap();
    large.append(Entry::new("trimmed")).await.unwrap();
    let start = large
        .trim(large.append(Entry::new(vec![7; 4 << 20])).await.unwrap())
        .await
        .unwrap();
    for number in 0..3 {
        let has_trimmed = async || {
            cluster
                .status(number)
                .await
                .unwrap()
                .group(large.id())
                .is_some_and(|it| it.start == start.0)
        };
        eventually("every node has trimmed", has_trimmed)
            .await
            .unwrap();
    }
    cluster.wait_ready().await.unwrap();
    let follower_and_leader = async |id| {
        let leader = cluster.leader_of(id).await.unwrap();
        [(leader + 1) % 3, leader].map(|number| cluster.node(number).endpoint().to_string())
    };

    let [follower, _] = follower_and_leader(greetings.id()).await;
    let printed = run(Command::new(programs.join("example")).args([&follower, "second"])).unwrap();
    assert!(
        printed.starts_with(&format!("{first} first\n")) && printed.ends_with(" second\n"),
        "{printed}"
    );
    let nodes = follower_and_leader(large.id()).await;
    run(Command::new(programs.join("checks"))
        .args(nodes)
        .arg(large.id().0.to_string()))
    .unwrap();
}
