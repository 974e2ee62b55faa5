//! Tests with the requests of two clients that speak only JSON: Patroni's driver `etcd3`, and
//! APISIX with lua-resty-etcd. The tests check the parts of the answers that each client reads.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::client::Client;
use crate::world::World;

fn encoded(text: &str) -> String {
    STANDARD.encode(text)
}

/// Sends a request, and expects success.
async fn ask(client: &mut Client, path: &str, body: Value) -> Value {
    let (status, answer) = client.ask(path, &body.to_string()).await;
    assert_eq!(status, 200, "{path} {body}: {answer}");
    answer
}

#[tokio::test]
async fn gw_8_patroni_finds_the_cluster_takes_the_lead_and_watches() {
    let world = World::new().await;
    let mut client = Client::of(&world).await;
    let (_, version) = client.ask("/version", "").await;
    assert!(
        ["etcdserver", "etcdcluster"]
            .iter()
            .all(|name| version[*name].as_str().unwrap().starts_with("3."))
    );
    // Patroni continues without a token after exactly this error.
    let login = json!({"name": "patroni", "password": "secret"}).to_string();
    let refused = json!({"code": 9, "message": "etcdserver: authentication is not enabled"});
    assert_eq!(
        client.ask("/v3/auth/authenticate", &login).await,
        (400, refused)
    );
    let members = ask(&mut client, "/v3/cluster/member/list", json!({})).await;
    assert!(
        members["members"][0]["clientURLs"][0]
            .as_str()
            .unwrap()
            .starts_with("http://")
    );

    let lease = ask(&mut client, "/v3/lease/grant", json!({"TTL": 30})).await["ID"]
        .as_str()
        .unwrap()
        .to_owned();
    let prefix = encoded("/service/batman/");
    let end = encoded("/service/batman0");
    let leader = encoded("/service/batman/leader");
    let everything = json!({"key": prefix, "range_end": end, "serializable": true});
    let list = ask(&mut client, "/v3/kv/range", everything.clone()).await;
    assert!(list.get("kvs").is_none());
    let revision = &list["header"]["revision"];

    let create =
        json!({"key": prefix, "range_end": end, "start_revision": revision, "filters": []});
    let watch = Client::of(&world).await;
    let mut events = watch
        .open("/v3/watch", &json!({"create_request": create}).to_string())
        .await;
    assert!(events.next().await["result"].get("canceled").is_none());

    let fields = json!({"key": leader, "value": encoded("one"), "lease": lease});
    let absent = json!({"target": "CREATE", "create_revision": "0", "key": leader});
    let take = json!({"compare": [absent], "success": [{"request_put": fields}]});
    let taken = ask(&mut client, "/v3/kv/txn", take.clone()).await;
    assert_eq!(taken["succeeded"], true);
    assert!(
        ask(&mut client, "/v3/kv/txn", take)
            .await
            .get("succeeded")
            .is_none(),
        "there is a leader"
    );
    let event = events.next().await["result"]["events"][0].clone();
    assert_eq!(
        (&event["kv"]["lease"], event.get("type")),
        (&json!(lease), None)
    );
    assert_eq!(event["kv"]["mod_revision"], taken["header"]["revision"]);

    // The response stream of a keep-alive must end when the request ends.
    let renewed = ask(&mut client, "/v3/lease/keepalive", json!({"ID": lease})).await;
    assert_eq!(renewed["result"]["TTL"], "30");
    // With this Txn, Patroni's leader moves its key to another lease, or creates the key if the key
    // is gone. Here both comparisons fail, because the key exists with a different value.
    let own = json!({"key": leader, "target": "VALUE", "value": encoded("another")});
    let create = json!({"compare": [{"key": leader, "target": "CREATE", "create_revision": "0"}],
        "success": [{"request_put": fields}]});
    let update = json!({"compare": [own], "success": [{"request_put": fields}], "failure": [{"request_txn": create}]});
    let updated = ask(&mut client, "/v3/kv/txn", update).await;
    assert_eq!(
        updated["responses"][0]["response_txn"].get("succeeded"),
        None
    );

    ask(&mut client, "/v3/kv/deleterange", json!({"key": leader})).await;
    let event = events.next().await["result"]["events"][0].clone();
    assert_eq!(
        (&event["type"], &event["kv"]["key"]),
        (&json!("DELETE"), &json!(leader))
    );
    let lost = json!({"key": leader, "value": "", "lease": "1"}).to_string();
    let expected = json!({"code": 5, "message": "etcdserver: requested lease not found"});
    assert_eq!(client.ask("/v3/kv/put", &lost).await, (404, expected));
}

#[tokio::test]
async fn gw_9_apisix_prepares_its_folders_reads_them_and_watches() {
    let world = World::new().await;
    let mut client = Client::of(&world).await;
    let folder = encoded("/apisix/routes/");
    let body = format!(r#"{{"value":"{}", "key":"{folder}"}}"#, encoded("init_dir"));
    let (_, answer) = client.ask("/v3/kv/put", &body).await;
    // APISIX searches the response text for these words.
    assert!(
        !answer.to_string().contains("error") && !answer.to_string().contains("404 page not found"),
        "{answer}"
    );

    let end = encoded("/apisix/routes0");
    let range = json!({"key": folder, "range_end": end, "limit": 0, "revision": 0, "sort_order": 0, "sort_target": 0,
        "serializable": false, "keys_only": false, "count_only": false, "min_mod_revision": 0, "max_mod_revision": 0,
        "min_create_revision": 0, "max_create_revision": 0});
    let found = ask(&mut client, "/v3/kv/range", range).await;
    assert_eq!(
        (&found["count"], &found["kvs"][0]["value"]),
        (&json!("1"), &json!(encoded("init_dir")))
    );
    let revision: i64 = found["header"]["revision"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap();

    // APISIX reads chunks of the response until one ends with a line feed, and treats the data as
    // whole lines.
    let create = json!({"key": folder, "range_end": end, "start_revision": revision + 1});
    let watch = Client::of(&world).await;
    let mut events = watch
        .open("/v3/watch", &json!({"create_request": create}).to_string())
        .await;
    assert_eq!(events.next().await["result"]["created"], true);
    let route = encoded("/apisix/routes/1");
    let put = json!({"key": route, "value": encoded(r#"{"uri":"/"}"#), "prev_kv": true});
    assert!(
        ask(&mut client, "/v3/kv/put", put)
            .await
            .get("prev_kv")
            .is_none()
    );
    let result = events.next().await["result"].clone();
    assert_eq!(
        result["header"]["revision"],
        json!((revision + 1).to_string())
    );
    assert_eq!(
        result["events"][0]["kv"]["value"],
        encoded(r#"{"uri":"/"}"#)
    );

    let same = json!({"key": route, "target": "MOD", "result": "EQUAL", "mod_revision": (revision + 1).to_string()});
    let put = json!({"requestPut": {"key": route, "value": encoded("{}")}});
    let set = ask(
        &mut client,
        "/v3/kv/txn",
        json!({"compare": [same], "success": [put]}),
    )
    .await;
    assert_eq!(set["succeeded"], true);
    let lease = ask(&mut client, "/v3/lease/grant", json!({"TTL": 60})).await["ID"].clone();
    assert_eq!(
        ask(&mut client, "/v3/lease/keepalive", json!({"ID": lease})).await["result"]["TTL"],
        "60"
    );
    assert_eq!(
        ask(&mut client, "/v3/kv/deleterange", json!({"key": route})).await["deleted"],
        "1"
    );
    assert!(
        ask(&mut client, "/v3/kv/deleterange", json!({"key": route}))
            .await
            .get("deleted")
            .is_none()
    );
}
