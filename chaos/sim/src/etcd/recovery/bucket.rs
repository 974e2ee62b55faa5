//! The bucket of a world's archive. It expires, loses and refuses objects, as real ones do.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use etcd_recovery::archive::store::Archive;
use futures::StreamExt;
use futures::stream::BoxStream;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, ObjectStoreExt, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The cluster whose program uses the bucket.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Side {
    #[default]
    Production,
    Drill,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Refuses {
    #[default]
    Nothing,
    /// As with an object lock.
    Deletions,
    /// As with a full quota.
    Writes,
}

/// One side's access to the bucket. Clones share the objects.
#[derive(Debug, Clone, Default)]
pub struct Bucket {
    side: Side,
    objects: Arc<InMemory>,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// When each object was last written, and by which side.
    written: BTreeMap<Path, (Instant, Side)>,
    refuses: Refuses,
    /// The objects that one side has written, and the other has deleted.
    taken: Vec<Path>,
}

impl Bucket {
    pub fn archive_for(&self, side: Side) -> Archive {
        Archive::in_store(Arc::new(Bucket {
            side,
            ..self.clone()
        }))
    }

    pub fn refuse(&self, refuses: Refuses) {
        self.state.lock().refuses = refuses;
    }

    pub fn taken(&self) -> Vec<Path> {
        self.state.lock().taken.clone()
    }

    /// The objects of a side, each with its age, the oldest first.
    pub fn objects_of(&self, side: Side) -> Vec<(Duration, Path)> {
        let state = self.state.lock();
        let own = state.written.iter().filter(|(_, (_, by))| *by == side);
        let mut objects = Vec::from_iter(own.map(|(path, (at, _))| (at.elapsed(), path.clone())));
        objects.sort_by_key(|(age, _)| std::cmp::Reverse(*age));
        objects
    }

    /// Deletes an object behind the backs of both sides.
    pub async fn lose(&self, path: &Path) {
        self.state.lock().written.remove(path);
        self.objects.delete(path).await.expect("memory cannot fail");
    }

    fn check(&self, request: Refuses) -> Result<()> {
        if self.state.lock().refuses != request {
            return Ok(());
        }
        Err(Error::Generic {
            store: "the simulated bucket",
            source: format!("it refuses {request:?}").into(),
        })
    }

    fn on_delete(&self, path: Path) -> Result<Path> {
        self.check(Refuses::Deletions)?;
        let mut state = self.state.lock();
        let written = state.written.remove(&path);
        if written.is_some_and(|(_, by)| by != self.side) {
            state.taken.push(path.clone());
        }
        Ok(path)
    }
}

impl fmt::Display for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the simulated bucket")
    }
}

#[async_trait]
impl ObjectStore for Bucket {
    async fn put_opts(&self, path: &Path, body: PutPayload, how: PutOptions) -> Result<PutResult> {
        self.check(Refuses::Writes)?;
        let written = (Instant::now(), self.side);
        self.state.lock().written.insert(path.clone(), written);
        self.objects.put_opts(path, body, how).await
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        how: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.objects.put_multipart_opts(path, how).await
    }

    async fn get_opts(&self, path: &Path, how: GetOptions) -> Result<GetResult> {
        self.objects.get_opts(path, how).await
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let bucket = self.clone();
        let allowed = paths.map(move |path| bucket.on_delete(path?));
        self.objects.delete_stream(allowed.boxed())
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.objects.list(prefix)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.objects.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, how: CopyOptions) -> Result<()> {
        self.objects.copy_opts(from, to, how).await
    }
}
