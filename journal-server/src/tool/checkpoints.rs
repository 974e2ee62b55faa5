//! The checkpoints of journals, as `journal status` shows them.

use std::time::{SystemTime, UNIX_EPOCH};

use crate::tool::format::{TextTable, age, bytes, count};
use crate::view::JournalView;

/// A table of the checkpoints of all journals, followed by what each journal's next trim waits for.
/// Empty if there are no checkpoints.
pub fn lines(journals: &[JournalView]) -> Vec<String> {
    let now_ms = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_millis() as u64;
    lines_at(journals, now_ms)
}

fn lines_at(journals: &[JournalView], now_ms: u64) -> Vec<String> {
    let mut table = TextTable::new(&[
        "CHECKPOINTS OF",
        ">ID",
        ">POSITION",
        ">AGE",
        ">SIZE",
        ">TAIL",
        "STATE",
    ]);
    for (journal, checkpoint) in journals
        .iter()
        .flat_map(|it| it.checkpoints.iter().map(move |one| (it, one)))
    {
        table.row(vec![
            journal.name.clone(),
            checkpoint.id.to_string(),
            checkpoint.position.map_or_else(|| "-".into(), count),
            age(now_ms.saturating_sub(checkpoint.since_ms)),
            bytes(checkpoint.disk_bytes),
            checkpoint.tail_bytes.map_or_else(|| "-".into(), bytes),
            match checkpoint.position {
                Some(_) => "registered".into(),
                None if checkpoint.bytes_max == 0 => "discarded: it did not fit".into(),
                None => format!("being written, {} at most", bytes(checkpoint.bytes_max)),
            },
        ]);
    }
    if table.is_empty() {
        return Vec::new();
    }
    let waiting = journals
        .iter()
        .filter(|journal| !journal.trim_waits_for.is_empty());
    let waiting = waiting.map(|it| {
        format!(
            "the next trim of {} is waiting for {}",
            it.name, it.trim_waits_for
        )
    });
    table.lines().into_iter().chain(waiting).collect()
}

#[cfg(test)]
mod tests {
    use crate::view::CheckpointView;
    use proto::journal as wire;

    use super::*;

    #[test]
    fn checkpoints_are_listed_with_what_holds_back_the_trim() {
        let registered = wire::RegisteredCheckpoint {
            position: 1_234_567,
            registered_ms: 60_000,
            tail_bytes: 3 << 20,
            ..wire::RegisteredCheckpoint::default()
        };
        let finished = wire::Checkpoint {
            id: 12,
            disk_bytes: 5 << 20,
            registered: Some(registered),
            ..Default::default()
        };
        let begun = wire::Checkpoint {
            id: 15,
            begun_ms: 179_000,
            bytes_max: 2 << 30,
            ..Default::default()
        };
        let journal = JournalView {
            name: "k8s".into(),
            checkpoints: [&finished, &begun].map(CheckpointView::from).into(),
            trim_waits_for: "a second checkpoint".into(),
            ..JournalView::default()
        };
        let expected = [
            "CHECKPOINTS OF  ID   POSITION    AGE     SIZE     TAIL  STATE",
            "k8s             12  1,234,567  2m 0s  5.0 MiB  3.0 MiB  registered",
            "k8s             15          -     1s      0 B        -  being written, 2.0 GiB at most",
            "the next trim of k8s is waiting for a second checkpoint",
        ];
        assert_eq!(lines_at(&[journal], 180_000), expected);
        assert!(lines_at(&[JournalView::default()], 0).is_empty());
    }
}
