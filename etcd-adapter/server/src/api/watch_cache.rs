//! Recognizes the requests after which a Kubernetes API server waits for one of its watch caches.
//!
//! The API server waits until the cache has reached the revision of the response. If the resource
//! has no event at that revision, only a progress notification ends the wait, and the API server
//! asks for one at most every 100 ms. So the adapter sends it without being asked. This helps only
//! if the request and the watch use the same adapter.
//!
//! A wrong guess does no harm, because only watchers that want progress notifications get one.

use bytes::Bytes;
use etcd_replica::view::RangePage;
use etcd_replica::watch::WatchedKeys;
use etcd_state::command::{CompareTarget, Range, Txn};

/// The keys of the cache that waits after this read. The API server reads the current revision
/// before a consistent list, and since Kubernetes 1.38 also before a GET, and before it refuses an
/// update of an old version.
///
/// That read has a limit of 1, and asks for a single key that never exists: the resource's prefix,
/// such as `/registry/pods`. Since Kubernetes 1.37 the prefix ends with a slash.
pub(super) fn after_read(range: &Range, page: &RangePage) -> Option<WatchedKeys> {
    if !range.range_end.is_empty()
        || range.limit != 1
        || range.revision != 0
        || !page.kvs.is_empty()
    {
        return None;
    }
    keys_in(range.key.strip_suffix(b"/").unwrap_or(&range.key))
}

/// The key of the object that the API server takes from its cache if this Txn's comparison fails.
/// Before Kubernetes 1.38, and with encryption at rest, the Txn itself reads the object instead.
pub(super) fn key_needed_on_conflict(txn: &Txn) -> Option<Bytes> {
    let [compare] = &txn.compare[..] else {
        return None;
    };
    let compares_revision = matches!(compare.target, CompareTarget::Mod(_));
    (compares_revision && txn.failure.is_empty()).then(|| compare.key.clone())
}

/// The keys of the two caches that may hold this key, which is either `PREFIX/NAME` or
/// `PREFIX/NAMESPACE/NAME`.
pub(super) fn holding(key: &[u8]) -> impl Iterator<Item = WatchedKeys> {
    let slashes = (0..key.len()).filter(move |at| key[*at] == b'/');
    let last_two = slashes.rev().take(2);
    last_two.filter_map(move |at| keys_in(&key[..at]))
}

/// The keys that begin with `folder/`.
fn keys_in(folder: &[u8]) -> Option<WatchedKeys> {
    // `0` is the byte after `/` in ASCII.
    let [start, end] = (*b"/0").map(|last| Bytes::from([folder, &[last]].concat()));
    WatchedKeys::of_request(start, end)
}
