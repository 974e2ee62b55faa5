//! Password hashing (bcrypt). By design, one hash takes tens of milliseconds of CPU time. So hashes are computed on
//! separate threads, and on half of the cores at most, because logins must not delay other requests.

use std::sync::Arc;

use etcd_state::command::PasswordHash;
use tokio::sync::Semaphore;

use crate::replica::env::{Drive, Random};

/// Longest password in bytes. bcrypt would ignore the rest.
const PASSWORD_BYTES_MAX: usize = 72;

/// Why a password cannot be hashed, with the message of etcd's bcrypt library.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("bcrypt: password length exceeds 72 bytes")]
pub struct TooLong;

pub struct Passwords {
    cost: u32,
    drive: Drive,
    random: Random,
    /// One permit for each hash that may be computed at the same time.
    permits: Arc<Semaphore>,
}

impl Passwords {
    pub fn new(cost: u32, drive: Drive, random: Random) -> Passwords {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        Passwords { cost, drive, random, permits: Arc::new(Semaphore::new((processors / 2).max(1))) }
    }

    /// Hashes a password with a new salt.
    pub async fn hash(&self, password: String) -> Result<PasswordHash, TooLong> {
        if password.len() > PASSWORD_BYTES_MAX {
            return Err(TooLong);
        }
        let mut salt = [0; 16];
        salt.chunks_mut(8).for_each(|part| part.copy_from_slice(&self.random.next().to_ne_bytes()));
        let cost = self.cost;
        let hashed = self.compute(move || bcrypt::hash_with_salt(password, cost, salt).ok()).await;
        // etcd writes hashes with the prefix `$2a$`.
        Ok(PasswordHash(hashed.map(|hashed| hashed.format_for_version(bcrypt::Version::TwoA)).unwrap_or_default()))
    }

    /// Whether the password matches the hash.
    pub async fn matches(&self, password: String, hash: PasswordHash) -> bool {
        self.compute(move || bcrypt::verify(password, &hash.0).ok()).await.unwrap_or(false)
    }

    /// Computes a hash. `None` if hashing fails or the process is exiting.
    async fn compute<T: Send + 'static>(&self, hash: impl FnOnce() -> Option<T> + Send + 'static) -> Option<T> {
        let permit = self.permits.clone().acquire_owned().await.ok()?;
        // The closure holds the permit, so that it is released only when the computation ends. If the client
        // disconnects, this future is dropped, but the computation continues.
        let hash = move || {
            let _permit = permit;
            hash()
        };
        self.drive.run(hash).await.flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_hash_matches_only_its_own_password() {
        let passwords = Passwords::new(4, Drive::Threads, Random::default());
        let longest = "ä".repeat(PASSWORD_BYTES_MAX / 2);
        for password in ["", "secret", &longest] {
            let hash = passwords.hash(password.to_owned()).await.unwrap();
            assert!(hash.0.starts_with("$2a$04$") && hash != passwords.hash(password.to_owned()).await.unwrap());
            assert!(passwords.matches(password.to_owned(), hash.clone()).await);
            assert!(!passwords.matches("other".to_owned(), hash).await);
        }
        assert_eq!(passwords.hash(longest + "x").await, Err(TooLong));
        // This hash comes from the library that etcd uses.
        let hash = PasswordHash("$2a$04$9.MHZxBm.l910O95jq7IlOc6X7ghJdrnaSH1AZofIaDNIKR5aAPX.".into());
        assert!(passwords.matches("a secret".into(), hash).await);
        assert!(!passwords.matches(String::new(), PasswordHash::default()).await, "no password matches an empty hash");
    }
}
