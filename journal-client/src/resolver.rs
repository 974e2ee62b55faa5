//! DNS: one resolver for each process, which remembers its answers.
//!
//! A failover needs no DNS, because its connections are open already. But a connection may be lost,
//! or its server may restart. A process that has resolved a name once can then reach it again while
//! DNS is down or slow:
//!
//! - A look-up runs on a thread of its own, and outlives its caller. So the next caller finds the
//!   answer, however slow DNS is. Each name has at most one look-up at a time.
//! - A caller waits only `FRESH_WITHIN` for that look-up if there is an earlier answer. A look-up
//!   that fails leaves that answer in place.
//!
//! A remembered address may belong to another node by now, as after an outdated answer of DNS
//! itself. Nodes and their clients close such a connection (`remote/nodes.rs`).

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

/// How long a look-up may delay callers that have an earlier answer. Healthy DNS answers within a
/// few milliseconds.
const FRESH_WITHIN: Duration = Duration::from_millis(100);
/// A look-up that takes longer is logged. A resolver repeats a query after a second at the soonest.
const SLOW_FROM: Duration = Duration::from_secs(1);
/// Limit on the names that are remembered, and so on the threads. Peers can name any host.
const NAMES_MAX: usize = 256;

/// The addresses of host names.
pub static HOSTS: CachingResolver<IpAddr> = CachingResolver::new(|host| {
    let found = (host, 0).to_socket_addrs()?;
    Ok(found.map(|address| address.ip()).collect())
});

/// Remembers the answers to one kind of query. `T` is one record of an answer.
pub struct CachingResolver<T> {
    /// Blocks until DNS has answered.
    look_up: fn(&str) -> io::Result<Vec<T>>,
    names: Mutex<BTreeMap<String, Remembered<T>>>,
}

struct Remembered<T> {
    /// The last answer that had records.
    answer: Vec<T>,
    /// Why the last look-up has failed.
    failure: Option<String>,
    was_slow: bool,
    running: Option<LookUp>,
    asked: Instant,
}

#[derive(Clone)]
struct LookUp {
    began: Instant,
    /// Closed when the look-up has ended.
    ended: watch::Receiver<()>,
}

impl<T: Clone + Send + 'static> CachingResolver<T> {
    pub const fn new(look_up: fn(&str) -> io::Result<Vec<T>>) -> CachingResolver<T> {
        CachingResolver {
            look_up,
            names: Mutex::new(BTreeMap::new()),
        }
    }

    /// The records of a name, in the order in which to try them. Without an earlier answer, this
    /// waits for as long as DNS takes.
    pub async fn resolve(&'static self, name: &str) -> io::Result<Vec<T>> {
        let LookUp { began, mut ended } = match self.begin(name) {
            Ok(look_up) => look_up,
            Err(error) => return self.records(name).map_err(|_| error),
        };
        if self.records(name).is_ok() {
            let patience = FRESH_WITHIN.saturating_sub(began.elapsed());
            let _ = timeout(patience, ended.changed()).await;
        } else {
            let _ = ended.changed().await;
        }
        self.records(name)
    }

    fn records(&self, name: &str) -> io::Result<Vec<T>> {
        let names = self.names.lock();
        let remembered = names.get(name);
        let records = remembered.map(|it| it.answer.clone()).unwrap_or_default();
        if records.is_empty() {
            let failure = remembered.and_then(|it| it.failure.as_deref());
            return Err(not_resolved(name, failure.unwrap_or("no answer")));
        }
        Ok(records)
    }

    /// The running look-up of a name, or a new one.
    fn begin(&'static self, name: &str) -> io::Result<LookUp> {
        let mut names = self.names.lock();
        if names.len() >= NAMES_MAX && !names.contains_key(name) {
            let evicted = least_needed(&names)
                .ok_or_else(|| not_resolved(name, "too many look-ups are running"))?;
            names.remove(&evicted);
        }
        let remembered = names.entry(name.to_owned()).or_insert_with(Remembered::new);
        remembered.asked = Instant::now();
        if let Some(running) = &remembered.running {
            return Ok(running.clone());
        }
        let (closed_at_end, ended) = watch::channel(());
        let began = Instant::now();
        let name = name.to_owned();
        // A blocking task of tokio would not do, because a runtime waits for those when it ends.
        let thread = std::thread::Builder::new().name("dns".into());
        thread.spawn(move || {
            let answer = (self.look_up)(&name);
            if let Some(remembered) = self.names.lock().get_mut(&name) {
                remembered.on_answer(&name, answer, began.elapsed());
            }
            drop(closed_at_end);
        })?;
        Ok(remembered.running.insert(LookUp { began, ended }).clone())
    }
}

/// The name to evict. Names with an answer stay longest.
fn least_needed<T>(names: &BTreeMap<String, Remembered<T>>) -> Option<String> {
    let idle = names.iter().filter(|(_, it)| it.running.is_none());
    let (name, _) = idle.min_by_key(|(_, it)| (!it.answer.is_empty(), it.asked))?;
    Some(name.clone())
}

fn not_resolved(name: &str, why: &str) -> io::Error {
    io::Error::other(format!("DNS does not resolve {name}: {why}"))
}

impl<T> Remembered<T> {
    fn new() -> Remembered<T> {
        Remembered {
            answer: Vec::new(),
            failure: None,
            was_slow: false,
            running: None,
            asked: Instant::now(),
        }
    }

    /// Logs only changes, because a caller may try again several times a second.
    fn on_answer(&mut self, name: &str, answer: io::Result<Vec<T>>, took: Duration) {
        self.running = None;
        let is_slow = took >= SLOW_FROM;
        let was_slow = std::mem::replace(&mut self.was_slow, is_slow);
        if is_slow && !was_slow {
            tracing::warn!(name, ?took, "DNS is slow");
        }
        match answer {
            Ok(records) => {
                if self.failure.take().is_some() && !self.answer.is_empty() {
                    tracing::info!(name, "DNS answers again");
                }
                if !records.is_empty() {
                    self.answer = records;
                }
            }
            Err(error) => {
                // Without an earlier answer, the caller gets the error, and reports it.
                if self.failure.is_none() && !self.answer.is_empty() {
                    tracing::warn!(name, %error, "DNS fails, using its last answer");
                }
                self.failure = Some(error.to_string());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    type Answer = io::Result<Vec<u8>>;

    /// Each look-up of a name waits until its test sends the answer.
    static SERVERS: Mutex<BTreeMap<String, &Mutex<mpsc::Receiver<Answer>>>> =
        Mutex::new(BTreeMap::new());

    /// A resolver whose look-ups of this name take their answers from the returned sender.
    fn served(name: &str) -> (&'static CachingResolver<u8>, mpsc::Sender<Answer>) {
        let (server, answers) = mpsc::channel();
        let answers = Box::leak(Box::new(Mutex::new(answers)));
        SERVERS.lock().insert(name.to_owned(), answers);
        let resolver = CachingResolver::new(|name| {
            let answers = SERVERS.lock().get(name).copied();
            let answer = answers.and_then(|answers| answers.lock().recv().ok());
            answer.unwrap_or_else(|| Err(io::Error::other("no such name")))
        });
        (Box::leak(Box::new(resolver)), server)
    }

    /// The records after one whole look-up.
    async fn after_look_up(resolver: &'static CachingResolver<u8>, name: &str) -> Answer {
        let _ = resolver.begin(name)?.ended.changed().await;
        resolver.records(name)
    }

    #[tokio::test]
    async fn the_last_answer_serves_while_dns_is_silent_or_fails() {
        let (resolver, server) = served("down");
        server.send(Ok(vec![1])).unwrap();
        assert_eq!(resolver.resolve("down").await.unwrap(), [1]);
        assert_eq!(resolver.resolve("down").await.unwrap(), [1]);
        drop(server);
        assert_eq!(after_look_up(resolver, "down").await.unwrap(), [1]);
    }

    #[tokio::test]
    async fn a_slow_look_up_outlives_its_caller() {
        let (resolver, server) = served("slow");
        let impatient = timeout(Duration::from_millis(10), resolver.resolve("slow"));
        assert!(impatient.await.is_err());
        server.send(Ok(vec![1])).unwrap();
        assert_eq!(resolver.resolve("slow").await.unwrap(), [1]);
    }

    #[tokio::test]
    async fn a_new_answer_replaces_the_last() {
        let (resolver, server) = served("moved");
        for answer in [vec![1, 2], vec![3]] {
            server.send(Ok(answer.clone())).unwrap();
            assert_eq!(after_look_up(resolver, "moved").await.unwrap(), answer);
        }
    }

    #[tokio::test]
    async fn a_flood_of_names_evicts_none_with_an_answer() {
        let (resolver, server) = served("peer");
        server.send(Ok(vec![1])).unwrap();
        after_look_up(resolver, "peer").await.unwrap();
        for number in 0..2 * NAMES_MAX {
            let error = resolver.resolve(&number.to_string()).await.unwrap_err();
            assert!(error.to_string().starts_with("DNS"), "{error}");
        }
        assert_eq!(resolver.names.lock().len(), NAMES_MAX);
        assert_eq!(resolver.records("peer").unwrap(), [1]);
    }
}
