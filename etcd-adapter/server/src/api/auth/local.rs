//! Logins without a journal, so that root can save a snapshot when the journal is lost.
//!
//! An ordinary login needs the journal twice: to read the current password, and to replicate the
//! token. Without a journal, the password is checked against this adapter's store, and the token is
//! local: it is signed with a key that only this adapter has. The store may lack a later change of
//! the password. So the token expires soon, and is good only for Status and Snapshot. Every other
//! call refuses it as invalid, which makes a client log in again.

use std::time::Duration;

use aws_lc_rs::hmac;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use etcd_replica::env::RandomSource;
use etcd_state::command::Caller;
use tokio::time::Instant;
use tonic::Status;

use crate::api::{SharedApiState, status};
use crate::auth::Credentials;

/// How long a local token is valid. A client needs it only to begin its call.
const TTL: Duration = Duration::from_secs(60);
const PREFIX: &str = "local.";

pub struct LocalTokenSigner {
    key: hmac::Key,
    /// Tokens give their expiry in seconds since this moment.
    began: Instant,
}

impl LocalTokenSigner {
    pub fn new(random: &RandomSource) -> LocalTokenSigner {
        let secret: Vec<u8> = (0..4).flat_map(|_| random.next().to_le_bytes()).collect();
        LocalTokenSigner {
            key: hmac::Key::new(hmac::HMAC_SHA256, &secret),
            began: Instant::now(),
        }
    }

    /// A token that is valid as long as users and roles stay at `revision`.
    fn issue(&self, revision: u64) -> String {
        let until = (self.began.elapsed() + TTL).as_secs();
        let signature = hmac::sign(&self.key, &signed(until, revision));
        format!("{PREFIX}{until}.{}", BASE64.encode(signature))
    }

    fn is_valid(&self, token: &str, revision: u64) -> bool {
        let Some((until, signature)) = token
            .strip_prefix(PREFIX)
            .and_then(|rest| rest.split_once('.'))
        else {
            return false;
        };
        let (Ok(until), Ok(signature)) = (until.parse::<u64>(), BASE64.decode(signature)) else {
            return false;
        };
        self.began.elapsed().as_secs() < until
            && hmac::verify(&self.key, &signed(until, revision), &signature).is_ok()
    }
}

fn signed(until: u64, revision: u64) -> Vec<u8> {
    [until.to_le_bytes(), revision.to_le_bytes()].concat()
}

impl SharedApiState {
    /// Logs in a user with the role `root` while there is no journal. Returns `None` if the login
    /// must take the ordinary way.
    pub(super) async fn log_in_locally(
        &self,
        address: &str,
        name: &str,
        password: &str,
    ) -> Result<Option<String>, Status> {
        if self.replica.has_leader() || self.replica.proposer.is_failed_over() {
            return Ok(None);
        }
        let (is_enabled, revision, hash) = self.replica.view.with_state(|state| {
            let auth = state.auth();
            let is_root = auth.check_root(&Caller::new(name, auth.revision())).is_ok();
            let hash = auth
                .users()
                .get(name)
                .filter(|_| is_root)
                .and_then(|user| user.password.clone());
            (auth.is_enabled(), auth.revision(), hash)
        });
        if !is_enabled {
            return Err(status::AUTH_NOT_ENABLED.into());
        }
        let Some(hash) = hash else {
            return if self.replica.is_offline {
                Err(status::NO_LEADER.into())
            } else {
                Ok(None)
            };
        };
        if !self
            .passwords
            .matches_in_turn(address, name, password.to_owned(), hash)
            .await
        {
            return Err(self.refuse_login(address, name, status::AUTH_FAILED));
        }
        Ok(Some(self.local_tokens.issue(revision)))
    }

    /// Whether the client presents a valid local token.
    pub(in crate::api) fn is_local_root(&self, client: &Credentials) -> bool {
        let revision = || {
            self.replica
                .view
                .with_state(|state| state.auth().revision())
        };
        client
            .token
            .as_ref()
            .is_some_and(|token| self.local_tokens.is_valid(token, revision()))
    }

    /// Like [`SharedApiState::check_root`], but also accepts a local token, and does not wait for a
    /// journal that is lost.
    pub(crate) async fn check_root_locally(&self, client: &Credentials) -> Result<(), Status> {
        if self.is_local_root(client) {
            Ok(())
        } else if self.replica.has_leader() {
            self.check_root(client).await
        } else {
            self.permitted(client, |state, caller| state.auth().check_root(caller))
                .await
                .map(drop)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_local_token_is_bound_to_its_adapter_its_time_and_the_users() {
        let [here, elsewhere] = [(); 2].map(|()| LocalTokenSigner::new(&RandomSource::default()));
        let token = here.issue(7);
        assert!(here.is_valid(&token, 7));
        assert!(!here.is_valid(&token, 8) && !elsewhere.is_valid(&token, 7));
        assert!(!here.is_valid(&token.replace("local.60.", "local.600."), 7));
        tokio::time::advance(TTL).await;
        assert!(!here.is_valid(&token, 7));
    }
}
