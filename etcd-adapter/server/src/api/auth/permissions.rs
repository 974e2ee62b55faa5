//! Authorization: identifies the caller and checks its permissions.
//!
//! A client is identified again for each request, at the current auth revision. Writes are checked
//! when they are applied. They are checked here, too, so that a client without permission cannot
//! fill the journal. Reads are checked only here: once before the read, and again after it by
//! [`SharedApiState::check_unchanged`]. A watch is checked only when it is created.
//!
//! A method must check the permission before it computes anything from stored keys, because a
//! refusal or a limit that depends on them reveals them. `tests/front/strangers.rs` checks this for
//! all methods.

use etcd_memory::ConnectionUserClass;
use etcd_state::command::{Caller, Command};
use etcd_state::mvcc::{CommandRefusal, MvccState};
use futures::FutureExt;
use tonic::Status;

use crate::api::{SharedApiState, status, status_of_refusal};
use crate::auth::Credentials;

impl SharedApiState {
    /// Identifies the client of a call: by its token, or else by its certificate. Returns a
    /// `Caller` with an empty user name if the client presents neither, or if authentication is
    /// disabled.
    pub async fn caller(&self, client: &Credentials) -> Result<Caller, Status> {
        if !self.replica.view.has_auth() {
            return Ok(Caller::default());
        }
        let caller = match (&client.token, &client.common_name.0) {
            (Some(token), _) => self
                .tokens
                .caller(self, token)
                .await?
                .ok_or(status::INVALID_AUTH_TOKEN)?,
            (None, Some(name)) if self.config.auth.by_certificate => Caller::new(
                name.to_string(),
                self.replica
                    .view
                    .with_state(|state| state.auth().revision()),
            ),
            _ => return Ok(Caller::default()),
        };
        if let Some(charges) = client
            .charges
            .as_ref()
            .filter(|charges| !charges.has_rank())
        {
            self.replica.view.with_state(|state| {
                if state.auth().check_root(&caller).is_ok() {
                    charges.set_rank(ConnectionUserClass::Root);
                } else if state.auth().check_exists(&caller).is_ok() {
                    charges.set_rank(ConnectionUserClass::Tenant(
                        self.memory.tenants.of(&caller.user),
                    ));
                }
            });
        }
        Ok(caller)
    }

    /// Whether authentication is enabled, and the caller lacks the role `root`.
    pub(in crate::api) fn is_tenant(&self, caller: &Caller) -> bool {
        let view = &self.replica.view;
        view.has_auth() && view.with_state(|state| state.auth().check_root(caller).is_err())
    }

    /// Whether authentication is disabled, or the client has the role `root`. This does not wait for
    /// a login that is not applied yet, because the call has no memory to wait with.
    pub(in crate::api) fn is_trusted(&self, client: &Credentials) -> bool {
        let caller = self.caller(client).now_or_never();
        matches!(caller, Some(Ok(caller)) if !self.is_tenant(&caller))
    }

    /// Identifies the client, and checks a permission against the replicated state. If the call
    /// reads data afterwards, pass the returned caller to [`SharedApiState::check_unchanged`].
    pub async fn permitted<E: Into<CommandRefusal>>(
        &self,
        client: &Credentials,
        check: impl FnOnce(&MvccState, &Caller) -> Result<(), E>,
    ) -> Result<Caller, Status> {
        let caller = self.caller(client).await?;
        if self.replica.view.has_auth() {
            self.replica
                .view
                .with_state(|state| check(state, &caller))
                .map_err(|refusal| status_of_refusal(refusal.into()))?;
        }
        Ok(caller)
    }

    /// Like `permitted`, for calls that go through the journal. If the check fails, waits until
    /// this adapter has applied all acknowledged entries, and checks once more. The second check is
    /// needed because the entry that grants the permission may be committed but not yet applied
    /// here.
    pub(in crate::api) async fn permitted_after_catch_up<E: Into<CommandRefusal>>(
        &self,
        client: &Credentials,
        check: impl Fn(&MvccState, &Caller) -> Result<(), E>,
    ) -> Result<Caller, Status> {
        match self.permitted(client, &check).await {
            Ok(caller) => Ok(caller),
            Err(_) => {
                self.confirm().await?;
                self.permitted(client, &check).await
            }
        }
    }

    /// Refuses an unauthenticated client.
    pub async fn check_known(&self, client: &Credentials) -> Result<(), Status> {
        self.permitted(client, |state, caller| state.auth().check_known(caller))
            .await
            .map(drop)
    }

    /// Refuses a client without the role `root`.
    pub async fn check_root(&self, client: &Credentials) -> Result<(), Status> {
        self.permitted_after_catch_up(client, |state, caller| state.auth().check_root(caller))
            .await
            .map(drop)
    }

    /// Checks after a read that users and roles have not changed since the read began. Otherwise
    /// the client might see data that was written after it lost its permission.
    pub fn check_unchanged(&self, caller: &Caller) -> Result<(), Status> {
        let is_same = || {
            self.replica
                .view
                .with_state(|state| state.auth().revision())
                == caller.revision
        };
        if caller.revision == 0 || is_same() {
            Ok(())
        } else {
            Err(status::OLD_AUTH_REVISION.into())
        }
    }

    /// Refuses a command early if an alarm or a missing permission would make apply refuse it.
    /// Returns the caller on whose behalf the command is to be proposed.
    ///
    /// The caller must also be a user, because some commands name no key and would let any client
    /// fill the journal.
    pub(in crate::api) async fn may_propose(
        &self,
        client: &Credentials,
        command: &Command,
        is_essential: bool,
    ) -> Result<Caller, Status> {
        let check = |state: &MvccState, caller: &Caller| {
            state.check_command(
                Some(&Caller {
                    is_essential,
                    ..caller.clone()
                }),
                command,
            )?;
            state
                .auth()
                .check_exists(caller)
                .map_err(CommandRefusal::from)
        };
        Ok(Caller {
            is_essential,
            ..self.permitted_after_catch_up(client, check).await?
        })
    }
}
