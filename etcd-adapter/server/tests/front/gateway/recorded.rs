//! Requests whose answers were recorded from etcd 3.7.3. To record them again, run this against a
//! fresh etcd:
//!
//!     GATEWAY_RECORD=127.0.0.1:2379 cargo test --workspace --test front gw_1_2_3

use std::fmt::Write;
use std::path::Path;

use serde_json::Value;

use super::client::{self, Client};
use crate::world::World;

/// Each request is a path below `/v3/` and a body. An empty body makes the request a GET. The
/// answers are in `recorded.txt`, a line each: the HTTP status, and the JSON.
const REQUESTS: &[(&str, &str)] = &[
    // Names, numbers, bytes, enum values and unknown fields.
    ("kv/put", r#"{"key":"YQ==","value":"YjxiPg=="}"#),
    ("kv/put", r#"{"key":"YQ==","prevKv":true}"#),
    ("kv/range", r#"{"key":"YQ"}"#),
    (
        "kv/range",
        r#"{"key":"AA==","range_end":"AA==","limit":"5","revision":2e0,"serializable":true}"#,
    ),
    (
        "kv/range",
        r#"{"key":"AA==","rangeEnd":"AA==","keysOnly":true,"sort_order":"ASCEND","sortTarget":1,"x":[{}]}"#,
    ),
    (
        "kv/range",
        r#"{"key":"YQ==","sort_order":"NO_SUCH_ORDER","limit":null}"#,
    ),
    ("kv/range", r#"{"key":"_-8="}"#),
    ("kv/range", r#"{"\u006bey":"YQ=="} and more"#),
    // Errors.
    ("kv/range", "{}"),
    ("kv/range", " "),
    ("kv/range", r#"{"key":"YQ==","sort_order":77}"#),
    ("kv/range", r#"{"key":"YQ==","revision":"77"}"#),
    ("kv/range", r#"{"key":"#),
    ("kv/put", r#"{"key":"YQ==","lease":"5"}"#),
    ("nothing", "{}"),
    ("kv/range/", "{}"),
    ("kv/range", ""),
    ("kv/rangestream", "{}"),
    // Errors whose messages differ from etcd's.
    ("kv/range", "[]"),
    ("kv/range", r#"{"key":5}"#),
    ("kv/range", r#"{"key":"YQ==="}"#),
    ("kv/range", r#"{"key":"YQ==","key":"YQ=="}"#),
    (
        "kv/range",
        r#"{"key":"YQ==","range_end":"","rangeEnd":"Yg=="}"#,
    ),
    ("kv/range", r#"{"key":"YQ==","limit":1.5}"#),
    (
        "kv/range",
        r#"{"key":"YQ==","limit":"9223372036854775808"}"#,
    ),
    ("kv/range", r#"{"key":"YQ==","serializable":"true"}"#),
    (
        "kv/txn",
        r#"{"success":[{"requestRange":{"key":"YQ=="},"request_put":{}}]}"#,
    ),
    ("kv/txn", r#"{"success":[null]}"#),
    ("kv/txn", r#"{"success":{}}"#),
    // Nested messages.
    (
        "kv/txn",
        r#"{"compare":[{"result":"GREATER","target":"VERSION","key":"YQ==","version":"1"}],
            "success":[{"requestRange":{"key":"YQ=="}},{"request_put":{"key":"Yg==","value":"Yg==","prev_kv":true}},
                {"request_delete_range":{"key":"Yw=="}},{"request_txn":{}}],"failure":null}"#,
    ),
    (
        "kv/txn",
        r#"{"compare":[{"key":"YQ==","target":"CREATE","createRevision":9}]}"#,
    ),
    ("kv/txn", r#"{"success":[{}]}"#),
    ("kv/deleterange", r#"{"key":"Yg==","prev_kv":true}"#),
    ("kv/compaction", r#"{"revision":"3","physical":true}"#),
    ("kv/compaction", r#"{"revision":3}"#),
    // Leases.
    ("lease/grant", r#"{"TTL":"100","ID":"77"}"#),
    ("lease/grant", r#"{"TTL":100,"ID":77}"#),
    ("lease/keepalive", r#"{"ID":77}"#),
    ("lease/keepalive", r#"{"ID":"78"}{"ID":"#),
    ("lease/keepalive", "bad"),
    ("lease/timetolive", r#"{"ID":78,"keys":true}"#),
    ("kv/lease/timetolive", r#"{"ID":78}"#),
    ("lease/leases", "{}"),
    ("kv/lease/leases", "{}"),
    // Locks and elections.
    ("lock/lock", r#"{"name":"bG9jaw==","lease":77}"#),
    ("lock/lock", r#"{"name":"bG9jaw==","lease":"5"}"#),
    ("lock/unlock", r#"{"key":"bG9jay80ZA=="}"#),
    ("election/leader", r#"{"name":"ZQ=="}"#),
    (
        "election/campaign",
        r#"{"name":"ZQ==","value":"dg==","lease":77}"#,
    ),
    ("election/leader", r#"{"name":"ZQ=="}"#),
    ("election/proclaim", "{}"),
    (
        "election/resign",
        r#"{"leader":{"name":"ZQ==","key":"ZS80ZA==","rev":"8","lease":"77"}}"#,
    ),
    ("lease/revoke", r#"{"ID":"77"}"#),
    ("kv/lease/revoke", r#"{"ID":"77"}"#),
    // Members and maintenance.
    ("cluster/member/list", r#"{"linearizable":true}"#),
    ("cluster/member/add", r#"{"peerURLs":["nonsense"]}"#),
    ("cluster/member/remove", r#"{"ID":"5"}"#),
    (
        "cluster/member/update",
        r#"{"ID":"5","peerURLs":["http://127.0.0.1:1"]}"#,
    ),
    ("cluster/member/promote", r#"{"ID":"5"}"#),
    ("maintenance/status", "{}"),
    (
        "maintenance/alarm",
        r#"{"action":"ACTIVATE","memberID":5,"alarm":"NOSPACE"}"#,
    ),
    (
        "maintenance/alarm",
        r#"{"action":"DEACTIVATE","memberID":"5","alarm":1}"#,
    ),
    ("maintenance/hashkv", "{}"),
    ("maintenance/defragment", "{}"),
    ("maintenance/transfer-leadership", r#"{"targetID":"5"}"#),
    (
        "maintenance/downgrade",
        r#"{"action":"VALIDATE","version":"3.6"}"#,
    ),
    // Authentication, which is off because there are no users.
    ("auth/status", "{}"),
    (
        "auth/authenticate",
        r#"{"name":"root","password":"secret"}"#,
    ),
];

/// Fields whose values differ between clusters, or have a different meaning in an adapter.
const VARYING: [&str; 13] = [
    "cluster_id",
    "member_id",
    "raft_term",
    "leader",
    "raftIndex",
    "raftTerm",
    "raftAppliedIndex",
    "dbSize",
    "dbSizeInUse",
    "name",
    "peerURLs",
    "clientURLs",
    "TTL",
];

fn blank(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                let is_chosen_id = name == "ID" && value.as_str().is_some_and(|id| id.len() > 9);
                match value {
                    Value::Object(_) => blank(value),
                    _ if VARYING.contains(&name.as_str()) || is_chosen_id => *value = "*".into(),
                    _ => blank(value),
                }
            }
        }
        Value::Array(values) => values.iter_mut().for_each(blank),
        _ => {}
    }
}

/// Sends all requests, and returns the answers in the format of `recorded.txt`.
async fn play(address: &str) -> String {
    let mut client = Client::connect(address).await;
    let mut answers = String::new();
    for (path, body) in REQUESTS {
        let response = client.send(&[], &format!("/v3/{path}"), body).await;
        let headers = response.headers();
        assert!(
            headers
                .get("content-type")
                .is_none_or(|kind| kind == "application/json"),
            "{path}: {headers:?}"
        );
        assert_eq!(headers["access-control-allow-origin"], "*", "{path}");
        let (status, mut value) = client::read(response).await;
        blank(&mut value);
        // Replace error messages about malformed JSON with a fixed text, because etcd's parser and
        // ours word them differently.
        let message = value["message"].as_str().unwrap_or_default();
        if status == 400
            && value["code"] == 3
            && !message.starts_with("etcdserver: ")
            && message != "unexpected EOF"
        {
            value["message"] = "malformed".into();
        }
        writeln!(answers, "{status} {value}").unwrap();
    }
    answers
}

#[tokio::test]
async fn gw_1_2_3_answers_match_those_recorded_from_etcd() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/front/gateway/recorded.txt");
    if let Ok(etcd) = std::env::var("GATEWAY_RECORD") {
        std::fs::write(&path, play(&etcd).await).unwrap();
    }
    let world = World::new().await;
    let answers = play(&world.adapter.addresses[0]).await;
    let expected = std::fs::read_to_string(path).unwrap();
    assert_eq!(
        answers.lines().count(),
        expected.lines().count(),
        "record again: see the module doc"
    );
    for ((request, answer), expected) in REQUESTS.iter().zip(answers.lines()).zip(expected.lines())
    {
        assert_eq!(answer, expected, "{request:?}");
    }
}
