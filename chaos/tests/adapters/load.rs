//! Runs the program `chaos load`, as users and scripts do.

use std::process::{Command, Stdio};
use std::time::Duration;

use local_cluster::{Deployment, Signal, let_pass};
use serde_json::Value;

const RATE: u64 = 500;
/// Long enough that the pause meets the loads, even if they start late on a busy machine.
const SECONDS: u64 = 6;

/// The server pauses for 400 ms. In a closed loop, each client waits for an answer before it sends
/// again, so only one operation per client is slow. An open loop sends at a fixed rate, so every
/// operation that is due during the pause is slow. Only the open loop therefore shows the pause in
/// its p99; the closed loop's blind spot is known as coordinated omission.
#[tokio::test]
async fn an_open_loop_measures_the_whole_cost_of_a_pause() {
    let deployment = Deployment::ephemeral().start().await.unwrap();
    let endpoint = deployment[0].endpoint().to_string();
    let load = |flags: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_chaos"));
        command
            .args([
                "load",
                "--endpoints",
                &endpoint,
                "--clients=8",
                "--warm-up=0",
            ])
            .args(flags);
        command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap()
    };
    // Run the three loads in parallel, to save time.
    let seconds = format!("--seconds={SECONDS}");
    let running = [
        load(&["--json", &seconds]),
        load(&["--json", &seconds, &format!("--rate={RATE}")]),
        load(&["--profile=txn", "--seconds=1", "--against", &endpoint]),
    ];
    let_pass(
        Duration::from_secs(SECONDS / 2),
        "the pause comes in the middle of the loads",
    )
    .await;
    deployment[0].send(Signal::Stop);
    let_pass(Duration::from_millis(400), "the length of the pause").await;
    deployment[0].send(Signal::Continue);
    let outputs = running.map(|load| {
        let output = load.wait_with_output().unwrap();
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout).unwrap()
    });

    let [closed, open] = [&outputs[0], &outputs[1]].map(|output| {
        let report: Value = serde_json::from_str(output).unwrap();
        let run = &report["runs"][0];
        assert_eq!(run["failed"], 0, "{run}");
        let number = |value: &Value| value.as_u64().unwrap();
        (
            number(&run["answers"]),
            Duration::from_micros(number(&run["all"]["p99_us"])),
        )
    });
    let paused = Duration::from_millis(100);
    assert!(closed.0 > 0, "the closed loop got no answer");
    assert!(
        open.0 <= RATE * SECONDS && open.1 > paused,
        "the pause must raise the p99 of an open loop: {open:?}"
    );
    assert!(
        outputs[2].contains("ratio answers per second") && outputs[2].contains("delete"),
        "{}",
        outputs[2]
    );
    deployment.stop().await.unwrap();
}
