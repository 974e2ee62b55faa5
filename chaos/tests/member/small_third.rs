//! Runs the steps of `guides/members.md` for a small third member. Only addresses, names
//! and paths are replaced.

use std::process::Command;

use local_cluster::members::Program;
use local_cluster::{CertificateFiles, Deployment, certificate_files, run, sibling_program};

const PAGE: &str = include_str!("../../../docs/guides/members.md");

#[tokio::test]
async fn two_members_and_a_small_node_survive_the_loss_of_any_one() {
    let members = Deployment::drop_in(2).tls().start().await.unwrap();
    let writer = members.record();
    let CertificateFiles { ca, cert, key } = certificate_files(&members.dir().join("tls"), "m7");
    let substitutions = [
        ("10.0.0.3:7400", members.free_address().to_string()),
        ("10.0.0.3:7401", members.free_address().to_string()),
        ("/var/lib/journal", members.path("small")),
        ("/etc/journal/ca.crt", ca.display().to_string()),
        ("/etc/journal/tls.crt", cert.display().to_string()),
        ("/etc/journal/tls.key", key.display().to_string()),
        ("/etc/journal/rules.toml", members.path("rules.toml")),
        ("cp1,cp2,small", "m0,m1,m7".to_owned()),
        (r#""cp1", "cp2", "small""#, r#""m0", "m1", "m7""#.to_owned()),
    ];
    let block = |language: &str, number: usize| {
        let (_, section) = PAGE.split_once("## A small third member").unwrap();
        let text = section
            .split(&format!("```{language}"))
            .nth(number + 1)
            .unwrap()
            .split("```")
            .next()
            .unwrap();
        substitutions
            .iter()
            .fold(text.to_owned(), |text, (from, to)| text.replace(from, to))
    };
    let shell = async |script: String| {
        let path = format!(
            "{}:{}",
            members[0].bin().display(),
            std::env::var("PATH").unwrap()
        );
        let mut shell = Command::new("sh");
        shell.envs(
            members
                .tool("journal", &[])
                .get_envs()
                .filter_map(|(name, value)| Some((name, value?))),
        );
        shell
            .args(["-ec", &script])
            .env("PATH", path)
            .env("JOURNAL_TIMEOUT", "60s");
        tokio::task::spawn_blocking(move || run(&mut shell))
            .await
            .unwrap()
    };
    std::fs::write(members.path("journal.toml"), block("toml", 0)).unwrap();
    std::fs::write(members.path("rules.toml"), block("toml", 1)).unwrap();
    let start_small = || {
        let mut node = Command::new(sibling_program("journal-server").unwrap());
        node.args(["--config", &members.path("journal.toml")]);
        members.spawn(node).unwrap()
    };
    let small = start_small();
    shell(block("sh", 0)).await.unwrap();

    // Whenever the small node leads, it gives the leadership back.
    let transfer = async || {
        shell("etcd journal transfer-leader kubernetes --to small".into())
            .await
            .is_ok()
    };
    members[0]
        .wait_until("led by the small node", transfer)
        .await
        .unwrap();
    let is_led_by_member = async || {
        let status = shell("etcd journal status --json".into())
            .await
            .unwrap_or_default();
        let status: serde_json::Value = serde_json::from_str(&status).unwrap_or_default();
        let journal = status["journals"]
            .as_array()
            .and_then(|all| all.iter().find(|it| it["name"] == "kubernetes"));
        journal
            .and_then(|it| it["leader"].as_str())
            .is_some_and(|leader| leader != "small")
    };
    small
        .wait_printed("leads only as a last resort")
        .await
        .unwrap();
    members[0]
        .wait_until("led by a member", is_led_by_member)
        .await
        .unwrap();

    for (lost, other) in [(&members[0], &members[1]), (&members[1], &members[0])] {
        lost.kill9();
        writer.wait_for_write(other).await.unwrap();
        lost.start_as(Program::Ours).unwrap();
        members.wait_ready().await.unwrap();
    }
    drop(small);
    for member in members.iter() {
        writer.wait_for_write(member).await.unwrap();
    }
    let _small = start_small();
    let remove = async || shell(block("sh", 1)).await.is_ok();
    members[0]
        .wait_until("without the small node", remove)
        .await
        .unwrap();
    writer.check(&members).await.unwrap();
}
