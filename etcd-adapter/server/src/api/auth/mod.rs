//! etcd's Auth service: users, roles and permissions, and logins by name and password.

use std::sync::Arc;

mod local;
mod passwords;
mod permissions;
mod tokens;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use proto::authpb;
use proto::etcd::auth_server::Auth;
use proto::etcd::*;
use tokio::time::{Instant, timeout};
use tonic::{Request, Response, Status};

use super::{SharedApiState, answer_of, status, status_of_refusal};
use crate::auth::Credentials;
use etcd_state::command::{
    AccessType, AuthCommand, Caller, Command, PasswordHash, Permission, convert,
};
use etcd_state::mvcc::{self, AuthRefusal};
use passwords::PasswordTooLong;

pub use local::LocalTokenSigner;
pub use passwords::PasswordHasher;
pub use tokens::TokenIssuer;

/// The role that permits everything.
const ROOT: &str = "root";
/// The key and range end that etcd shows as the permission of the role `root`. They cover all keys.
const EVERYTHING: (&[u8], &[u8]) = (b"", b"\0");
/// Limit on the total size of users, roles and logins, in bytes. Above it, commands that may add to
/// users or roles are refused; deleting and revoking still work. The limit exists because no quota
/// covers this data, each adapter keeps the data in memory, and a change to one user rewrites all
/// users in the store.
const BYTES_MAX: u64 = 16 << 20;
/// Bytes of a user name that the log shows for a failed login. Limited, because the client chooses
/// the name.
const LOGGED_NAME_BYTES: usize = 128;

#[derive(Clone)]
pub struct AuthService(pub Arc<SharedApiState>);

impl From<PasswordTooLong> for Status {
    fn from(why: PasswordTooLong) -> Status {
        Status::unknown(why.to_string())
    }
}

impl SharedApiState {
    /// Logs a failed login, and returns its error. `others` counts the failed logins that the rate
    /// limit left out.
    fn refuse_login(&self, address: &str, name: &str, error: status::EtcdError) -> Status {
        if let Some(others) = self.failed_logins.lock().due(Instant::now()) {
            let user = name.as_bytes()[..name.len().min(LOGGED_NAME_BYTES)].escape_ascii();
            tracing::warn!(%user, address, others, "a login failed");
        }
        error.into()
    }
}

impl AuthService {
    fn header(&self) -> Option<ResponseHeader> {
        Some(self.0.header(self.0.replica.view.revision()))
    }

    async fn change(&self, client: &Credentials, command: AuthCommand) -> Result<(), Status> {
        let may_grow = matches!(
            command,
            AuthCommand::UserAdd { .. }
                | AuthCommand::UserChangePassword { .. }
                | AuthCommand::UserGrantRole { .. }
                | AuthCommand::RoleAdd { .. }
                | AuthCommand::RoleGrant { .. }
        );
        let command = Command::Auth(command);
        let caller = self.0.may_propose(client, &command, false).await?;
        if may_grow
            && self
                .0
                .replica
                .view
                .with_state(|state| state.auth().record_bytes())
                > BYTES_MAX
        {
            return Err(status::NO_SPACE.into());
        }
        let what = format!("{command:?}");
        let by = client.name(&caller.user).to_owned();
        answer_of(self.0.submit(command, Some(caller)).await?)?;
        tracing::info!(
            what,
            by,
            address = client.source(),
            "users or roles were changed"
        );
        Ok(())
    }

    /// Performs a linearizable read of users and roles.
    async fn read<T>(
        &self,
        client: &Credentials,
        read: impl FnOnce(&mvcc::AuthState, &Caller) -> Result<T, AuthRefusal>,
    ) -> Result<T, Status> {
        self.0.confirm().await?;
        let caller = self.0.caller(client).await?;
        let read = self
            .0
            .replica
            .view
            .published(|state| read(state.auth(), &caller))
            .await;
        read.map_err(|refusal| status_of_refusal(refusal.into()))
    }

    /// Verifies the password and issues a token. Retries if users or roles change meanwhile,
    /// because the password may have changed, too.
    async fn log_in(&self, address: &str, name: &str, password: &str) -> Result<String, Status> {
        let shared = &self.0;
        let refuse = |error| shared.refuse_login(address, name, error);
        loop {
            let (revision, user) = shared.replica.view.with_state(|state| {
                let auth = state.auth();
                (
                    auth.revision(),
                    auth.is_enabled().then(|| auth.users().get(name).cloned()),
                )
            });
            let user = user
                .ok_or(status::AUTH_NOT_ENABLED)?
                .ok_or_else(|| refuse(status::AUTH_FAILED))?;
            let hash = user
                .password
                .ok_or_else(|| refuse(status::NO_PASSWORD_USER))?;
            if !shared
                .passwords
                .matches_in_turn(address, name, password.to_owned(), hash)
                .await
            {
                return Err(refuse(status::AUTH_FAILED));
            }
            if let Some(token) = shared.tokens.issue(shared, name, revision).await? {
                return Ok(token);
            }
        }
    }
}

fn permission(permission: authpb::Permission) -> Result<Permission, Status> {
    convert::permission_of(permission).ok_or_else(|| status::INVALID_AUTH_MANAGEMENT.into())
}

/// Implements the Auth service. The macro's input has two parts: a block of hand-written methods,
/// and a list of methods that only propose a command, whose bodies the macro generates.
macro_rules! service {
    ({ $($written:tt)* }
     $($method:ident($request:ident { $($field:ident),* }) -> $answer:ident = $command:expr;)*) => {
        #[tonic::async_trait]
        impl Auth for AuthService {
            $($written)*
            $(async fn $method(&self, request: Request<$request>) -> Result<Response<$answer>, Status> {
                let client = Credentials::of(&request);
                let $request { $($field),* } = request.into_inner();
                self.change(&client, $command).await?;
                Ok(Response::new($answer { header: self.header() }))
            })*
        }
    };
}

service! {
    {
        /// As in etcd, a client may call this method without a token, but an invalid token is
        /// refused.
        async fn auth_status(
            &self,
            request: Request<AuthStatusRequest>,
        ) -> Result<Response<AuthStatusResponse>, Status> {
            let status = |auth: &mvcc::AuthState, _: &Caller| Ok((auth.is_enabled(), auth.revision()));
            let (enabled, auth_revision) = self.read(&Credentials::of(&request), status).await?;
            Ok(Response::new(AuthStatusResponse { header: self.header(), enabled, auth_revision }))
        }

        /// A client that is configured with a user name calls this method before it opens each
        /// stream. If authentication is disabled, the error must be "authentication is not
        /// enabled", because only that error makes the client continue without a token.
        async fn authenticate(
            &self,
            request: Request<AuthenticateRequest>,
        ) -> Result<Response<AuthenticateResponse>, Status> {
            let client = Credentials::of(&request);
            let AuthenticateRequest { name, password } = request.into_inner();
            let local = self.0.log_in_locally(client.source(), &name, &password);
            let local = timeout(self.0.config.limits.request_timeout(), local).await;
            if let Some(token) = local.map_err(|_| status::TIMEOUT)?? {
                return Ok(Response::new(AuthenticateResponse { header: self.header(), token }));
            }
            self.0.confirm().await?;
            let login = self.log_in(client.source(), &name, &password);
            let token = timeout(self.0.config.limits.request_timeout(), login).await;
            let token = token.map_err(|_| status::TIMEOUT)??;
            Ok(Response::new(AuthenticateResponse { header: self.header(), token }))
        }

        async fn user_add(&self, request: Request<AuthUserAddRequest>) -> Result<Response<AuthUserAddResponse>, Status> {
            let client = Credentials::of(&request);
            let AuthUserAddRequest { name, password, options, .. } = request.into_inner();
            // Check the permission first, because hashing the password is expensive.
            self.0.check_root(&client).await?;
            let has_password = !options.is_some_and(|options| options.no_password);
            let password = if has_password { Some(self.0.passwords.hash(password).await?) } else { None };
            self.change(&client, AuthCommand::UserAdd { name, password }).await?;
            Ok(Response::new(AuthUserAddResponse { header: self.header() }))
        }

        /// A client may send a hash instead of the password.
        async fn user_change_password(
            &self,
            request: Request<AuthUserChangePasswordRequest>,
        ) -> Result<Response<AuthUserChangePasswordResponse>, Status> {
            let client = Credentials::of(&request);
            let AuthUserChangePasswordRequest { name, password, hashed_password } = request.into_inner();
            self.0.check_root(&client).await?;
            let password = if password.is_empty() {
                let hash = BASE64.decode(hashed_password).ok().and_then(|hash| String::from_utf8(hash).ok());
                PasswordHash(hash.ok_or(status::NO_PASSWORD_USER)?)
            } else {
                self.0.passwords.hash(password).await?
            };
            self.change(&client, AuthCommand::UserChangePassword { name, password }).await?;
            Ok(Response::new(AuthUserChangePasswordResponse { header: self.header() }))
        }

        async fn user_get(&self, request: Request<AuthUserGetRequest>) -> Result<Response<AuthUserGetResponse>, Status> {
            let client = Credentials::of(&request);
            let name = request.into_inner().name;
            let roles = |auth: &mvcc::AuthState, caller: &Caller| {
                auth.check_user(caller, &name)?;
                let user = auth.users().get(&name).ok_or(AuthRefusal::UserNotFound)?;
                Ok(user.roles.iter().cloned().collect())
            };
            let roles = self.read(&client, roles).await?;
            Ok(Response::new(AuthUserGetResponse { header: self.header(), roles }))
        }

        async fn user_list(
            &self,
            request: Request<AuthUserListRequest>,
        ) -> Result<Response<AuthUserListResponse>, Status> {
            let users = |auth: &mvcc::AuthState, caller: &Caller| {
                auth.check_root(caller)?;
                Ok(auth.users().keys().cloned().collect())
            };
            let users = self.read(&Credentials::of(&request), users).await?;
            Ok(Response::new(AuthUserListResponse { header: self.header(), users }))
        }

        async fn role_get(&self, request: Request<AuthRoleGetRequest>) -> Result<Response<AuthRoleGetResponse>, Status> {
            let client = Credentials::of(&request);
            let name = request.into_inner().role;
            let permissions = |auth: &mvcc::AuthState, caller: &Caller| {
                auth.check_role(caller, &name)?;
                let role = auth.roles().get(&name).ok_or(AuthRefusal::RoleNotFound)?;
                Ok(role.permissions().iter().map(convert::permission).collect())
            };
            let mut perm: Vec<_> = self.read(&client, permissions).await?;
            if name == ROOT {
                let (key, range_end) = EVERYTHING;
                let access = AccessType::ReadWrite;
                let key = key.into();
                let range_end = range_end.into();
                perm = vec![convert::permission(&Permission { access, key, range_end })];
            }
            Ok(Response::new(AuthRoleGetResponse { header: self.header(), perm }))
        }

        async fn role_list(
            &self,
            request: Request<AuthRoleListRequest>,
        ) -> Result<Response<AuthRoleListResponse>, Status> {
            let roles = |auth: &mvcc::AuthState, caller: &Caller| {
                auth.check_root(caller)?;
                Ok(auth.roles().keys().cloned().collect())
            };
            let roles = self.read(&Credentials::of(&request), roles).await?;
            Ok(Response::new(AuthRoleListResponse { header: self.header(), roles }))
        }

        async fn role_grant_permission(
            &self,
            request: Request<AuthRoleGrantPermissionRequest>,
        ) -> Result<Response<AuthRoleGrantPermissionResponse>, Status> {
            let client = Credentials::of(&request);
            let AuthRoleGrantPermissionRequest { name: role, perm } = request.into_inner();
            self.0.check_root(&client).await?;
            let permission = permission(perm.ok_or(status::PERMISSION_NOT_GIVEN)?)?;
            self.change(&client, AuthCommand::RoleGrant { role, permission }).await?;
            Ok(Response::new(AuthRoleGrantPermissionResponse { header: self.header() }))
        }
    }
    auth_enable(AuthEnableRequest {}) -> AuthEnableResponse = AuthCommand::Enable;
    auth_disable(AuthDisableRequest {}) -> AuthDisableResponse = AuthCommand::Disable;
    user_delete(AuthUserDeleteRequest { name }) -> AuthUserDeleteResponse = AuthCommand::UserDelete { name };
    user_grant_role(AuthUserGrantRoleRequest { user, role }) -> AuthUserGrantRoleResponse
        = AuthCommand::UserGrantRole { user, role };
    user_revoke_role(AuthUserRevokeRoleRequest { name, role }) -> AuthUserRevokeRoleResponse
        = AuthCommand::UserRevokeRole { user: name, role };
    role_add(AuthRoleAddRequest { name }) -> AuthRoleAddResponse = AuthCommand::RoleAdd { name };
    role_delete(AuthRoleDeleteRequest { role }) -> AuthRoleDeleteResponse = AuthCommand::RoleDelete { name: role };
    role_revoke_permission(AuthRoleRevokePermissionRequest { role, key, range_end }) -> AuthRoleRevokePermissionResponse
        = AuthCommand::RoleRevoke { role, key, range_end };
}
