//! An adapter whose output is a terminal, as in a container with `tty: true`.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

/// The output of an adapter on a terminal, until the adapter is ready. `None` without util-linux's
/// `script`.
fn start_on_a_terminal(log_format: &str) -> Option<Vec<String>> {
    let program = local_cluster::sibling_program("etcd-adapter").unwrap();
    let urls = "--listen-client-urls=http://127.0.0.1:0 --advertise-client-urls=http://127.0.0.1:0";
    let adapter = format!(
        "exec '{}' --ephemeral --log-format={log_format} {urls}",
        program.display()
    );
    let mut script = Command::new("script");
    script
        .args(["--quiet", "--command", &adapter, "/dev/null"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut script = script.spawn().ok()?;
    let mut lines = Vec::new();
    for line in BufReader::new(script.stdout.take().unwrap()).lines() {
        lines.push(line.unwrap());
        if lines.last().unwrap().contains("ready to serve") {
            break;
        }
    }
    // `script` passes SIGTERM on to the adapter.
    assert!(
        Command::new("kill")
            .arg(script.id().to_string())
            .status()
            .unwrap()
            .success()
    );
    script.wait().unwrap();
    Some(lines)
}

#[test]
fn no_progress_bar_is_drawn_into_a_json_log() {
    let Some(json) = start_on_a_terminal("json") else {
        return local_cluster::skipped("there is no `script`");
    };
    let is_json = |line: &String| serde_json::from_str::<serde_json::Value>(line).is_ok();
    assert!(!json.is_empty() && json.iter().all(is_json), "{json:?}");
    let plain = start_on_a_terminal("console").unwrap();
    assert!(
        plain.iter().any(|line| line.contains("\x1b[K")),
        "a plain log keeps its bar: {plain:?}"
    );
}
