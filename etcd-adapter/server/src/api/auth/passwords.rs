//! Password hashing (bcrypt). By design, one hash takes tens of milliseconds of CPU time. So hashes
//! are computed on separate threads, and on half of the cores at most, because logins must not
//! delay other requests.
//!
//! Logins are queued fairly, because a client needs no credentials to send wrong ones: source
//! addresses take turns, and so do the users of one address, which may be that of a load balancer.

use std::sync::Arc;

use etcd_replica::env::{BlockingMode, RandomSource};
use etcd_replica::process::per_client::PerClientSemaphores;
use etcd_state::command::PasswordHash;
use tokio::sync::Semaphore;

/// Longest password in bytes. bcrypt would ignore the rest.
const PASSWORD_BYTES_MAX: usize = 72;

/// Why a password cannot be hashed, with the message of etcd's bcrypt library.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("bcrypt: password length exceeds 72 bytes")]
pub struct PasswordTooLong;

pub struct PasswordHasher {
    cost: u32,
    blocking_mode: BlockingMode,
    random: RandomSource,
    /// One permit for each hash that may be computed at the same time.
    permits: Arc<Semaphore>,
    /// Limits the logins of one address that queue for `permits`.
    addresses: PerClientSemaphores,
    /// Limits the logins of one user from one address that queue for `addresses`.
    users: PerClientSemaphores,
}

impl PasswordHasher {
    pub fn new(cost: u32, blocking_mode: BlockingMode, random: RandomSource) -> PasswordHasher {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let at_once = (processors / 2).max(1);
        PasswordHasher {
            cost,
            blocking_mode,
            random,
            permits: Arc::new(Semaphore::new(at_once)),
            addresses: PerClientSemaphores::new(at_once),
            users: PerClientSemaphores::new(at_once),
        }
    }

    /// Hashes a password with a new salt.
    pub async fn hash(&self, password: String) -> Result<PasswordHash, PasswordTooLong> {
        if password.len() > PASSWORD_BYTES_MAX {
            return Err(PasswordTooLong);
        }
        let mut salt = [0; 16];
        salt.chunks_mut(8)
            .for_each(|part| part.copy_from_slice(&self.random.next().to_ne_bytes()));
        let cost = self.cost;
        let hashed = self
            .compute(move || bcrypt::hash_with_salt(password, cost, salt).ok())
            .await;
        // etcd writes hashes with the prefix `$2a$`.
        Ok(PasswordHash(
            hashed
                .map(|hashed| hashed.format_for_version(bcrypt::Version::TwoA))
                .unwrap_or_default(),
        ))
    }

    /// Waits for the turn of a login, and returns whether its password matches the hash.
    pub async fn matches_in_turn(
        &self,
        address: &str,
        user: &str,
        password: String,
        hash: PasswordHash,
    ) -> bool {
        let _of_user = self
            .users
            .of(&format!("{address} {user}"))
            .acquire_owned()
            .await;
        let _of_address = self.addresses.of(address).acquire_owned().await;
        self.matches(password, hash).await
    }

    /// Whether the password matches the hash.
    async fn matches(&self, password: String, hash: PasswordHash) -> bool {
        self.compute(move || bcrypt::verify(password, &hash.0).ok())
            .await
            .unwrap_or(false)
    }

    /// Computes a hash. `None` if hashing fails or the process is exiting.
    async fn compute<T: Send + 'static>(
        &self,
        hash: impl FnOnce() -> Option<T> + Send + 'static,
    ) -> Option<T> {
        let permit = self.permits.clone().acquire_owned().await.ok()?;
        // The closure holds the permit, so that it is released only when the computation ends. If
        // the client disconnects, this future is dropped, but the computation continues.
        let hash = move || {
            let _permit = permit;
            hash()
        };
        self.blocking_mode.run(hash).await.flatten()
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;
    use futures::stream::FuturesUnordered;

    use super::*;

    #[tokio::test]
    async fn an_address_gets_no_more_turns_by_naming_many_users() {
        let passwords = PasswordHasher::new(4, BlockingMode::Threads, RandomSource::default());
        let hash = passwords.hash("secret".into()).await.unwrap();
        let at_once = passwords.permits.available_permits();
        let log_in = async |address: &'static str, user: usize| {
            passwords
                .matches_in_turn(address, &user.to_string(), String::new(), hash.clone())
                .await;
            address
        };
        let logins = (0..20 * at_once)
            .map(|user| log_in("attacker", user))
            .chain([log_in("other", 0)]);
        let ended: Vec<_> =
            tokio::task::unconstrained(FuturesUnordered::from_iter(logins).collect()).await;
        let place = ended
            .iter()
            .position(|address| *address == "other")
            .unwrap();
        assert!(place < 10 * at_once, "{place} logins came first");
    }

    #[tokio::test]
    async fn a_hash_matches_only_its_own_password() {
        let passwords = PasswordHasher::new(4, BlockingMode::Threads, RandomSource::default());
        let longest = "ä".repeat(PASSWORD_BYTES_MAX / 2);
        for password in ["", "secret", &longest] {
            let hash = passwords.hash(password.to_owned()).await.unwrap();
            assert!(
                hash.0.starts_with("$2a$04$")
                    && hash != passwords.hash(password.to_owned()).await.unwrap()
            );
            assert!(passwords.matches(password.to_owned(), hash.clone()).await);
            assert!(!passwords.matches("other".to_owned(), hash).await);
        }
        assert_eq!(passwords.hash(longest + "x").await, Err(PasswordTooLong));
        // This hash comes from the library that etcd uses.
        let hash =
            PasswordHash("$2a$04$9.MHZxBm.l910O95jq7IlOc6X7ghJdrnaSH1AZofIaDNIKR5aAPX.".into());
        assert!(passwords.matches("a secret".into(), hash).await);
        assert!(
            !passwords
                .matches(String::new(), PasswordHash::default())
                .await,
            "no password matches an empty hash"
        );
    }
}
