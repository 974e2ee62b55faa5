//! The metrics of the library.

use journal_client::{Journal, RefusalReason};
use metrics_exporter_prometheus::PrometheusBuilder;

use crate::world::{OnAppend, World, assert_rejected, entry};

#[tokio::test(start_paused = true)]
async fn entries_streams_and_connections_are_counted() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let page = recorder.handle();
    // A thread-local recorder is enough, because the whole test runs on this thread.
    let _installed = metrics::set_default_local_recorder(&recorder);

    let world = World::new(3);
    let journal = world.journal();
    for text in ["a", "b", "c"] {
        journal.append(entry(text)).await.unwrap();
    }
    world.on_append(0, [OnAppend::Move { commit: 0, to: 2 }]);
    journal.append(entry("sent twice")).await.unwrap();
    world.on_append(
        2,
        [OnAppend::Reject {
            commit: 0,
            reason: RefusalReason::OutOfSpace,
        }],
    );
    assert_rejected(&journal.append(entry("d")).await, RefusalReason::OutOfSpace);

    let text = page.render();
    for line in [
        r#"journal_client_entries_total{journal="7",answer="committed"} 4"#,
        // One entry was rejected by the leader that gave up its leadership, and one by the leader
        // without disk space.
        r#"journal_client_entries_total{journal="7",answer="rejected"} 2"#,
        r#"journal_client_append_streams_total{journal="7"} 2"#,
        r#"journal_client_unanswered_bytes{journal="7"} 0"#,
        r#"journal_client_connections_total{outcome="ok"}"#,
    ] {
        assert!(text.contains(line), "{line} is not in:\n{text}");
    }
}
