//! The clients of a cluster, and what each of them may do.

use std::fmt::Display;
use std::sync::Arc;

use bytes::Bytes;

use super::{Code, CommitTime, Failure, Grants, GuestPermissions, Name, Permission, TokenId};
use crate::messages::internal::v1::S3Key;

/// An application or person that may use the cluster. `Register` returns it with the permissions of
/// one request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RegisteredClient {
    /// The client's name, as in its certificate.
    pub name: Name,
    /// BLAKE3 of the public key in its certificate (SubjectPublicKeyInfo, DER). The cluster accepts no
    /// other key for this name. In a request, this is the hash by which log entries name its credential.
    pub key: [u8; 32],
    /// What the client may do while it is not disabled.
    pub grants: Grants,
    /// If set, the cluster refuses all requests of the client.
    pub disabled: bool,
    pub credential: Credential,
    /// What the client may do beyond `grants`, as a guest of clones.
    pub guest: GuestPermissions,
}

/// The credential that a request was authenticated with.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Credential {
    /// The key in a certificate.
    Key,
    Token(AccessToken),
    /// An S3 key, with the hash of its secret.
    S3Key([u8; 32]),
}

/// Identifies an S3 key without its secret.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct S3KeyHash {
    secret: [u8; 32],
    client_key: Bytes,
}

/// The client that sent a command, as a log entry names it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Principal {
    pub name: Name,
    /// The beginning of the key's hash. The node that received the command has compared the whole hash;
    /// this part shows whether the key was replaced since.
    pub key: [u8; 8],
}

/// A credential that lets its bearer act as a client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AccessToken {
    /// The hash of the token; see `BearerToken::hash`.
    pub hash: [u8; 32],
    pub expires: CommitTime,
    /// The grants to which the access token is restricted; `None` if it permits all that its client
    /// may do.
    pub restriction: Option<Arc<Grants>>,
}

impl Credential {
    /// The part of a client's grants that this credential may use.
    pub(super) fn restrict(&self, grants: &Grants) -> Grants {
        self.restriction().map_or_else(|| grants.clone(), |limit| limit.intersection(grants))
    }

    fn restriction(&self) -> Option<&Grants> {
        match self {
            Credential::Token(token) => token.restriction.as_deref(),
            Credential::Key | Credential::S3Key(_) => None,
        }
    }
}

impl S3KeyHash {
    pub fn of(key: &S3Key) -> S3KeyHash {
        let secret = blake3::derive_key("ratoon s3 key 1", key.secret.as_bytes());
        S3KeyHash { secret, client_key: key.client_key.clone() }
    }

    /// Returns the hash of the secret, or `None` if the client has got a new key since, which
    /// revokes the secret.
    pub fn valid_for(&self, client: &RegisteredClient) -> Option<&[u8; 32]> {
        (self.client_key == client.key[..]).then_some(&self.secret)
    }
}

impl AccessToken {
    /// Whether the access token has expired. Like a join token, it expires when either clock says
    /// so.
    pub fn has_expired(&self, now: CommitTime) -> bool {
        self.expires.monotonic <= now.monotonic || self.expires.unix <= now.unix
    }
}

impl RegisteredClient {
    /// An enabled client.
    pub fn new(name: Name, key: [u8; 32], grants: Grants) -> RegisteredClient {
        let guest = GuestPermissions::default();
        RegisteredClient { name, key, grants, disabled: false, credential: Credential::Key, guest }
    }

    /// This client as the sender of a command.
    pub fn principal(&self) -> Principal {
        Principal { name: self.name.clone(), key: std::array::from_fn(|at| self.key[at]) }
    }

    /// The access token of this request, if it has one.
    pub fn token_id(&self) -> Option<TokenId> {
        match &self.credential {
            Credential::Token(token) => Some(TokenId::of(&token.hash)),
            Credential::Key | Credential::S3Key(_) => None,
        }
    }

    /// Whether the request has an access token that permits only a part of what its client may do.
    pub fn is_restricted(&self) -> bool {
        self.credential.restriction().is_some()
    }

    /// Whether the request has an access token that is restricted to `read` and `operate`. It may
    /// change nothing, not even what these grants let a client change, like a watch or the leader.
    pub fn is_read_only(&self) -> bool {
        self.credential.restriction().is_some_and(|grants| {
            let mut permissions = grants.namespaces.values().chain(grants.prefixes.values());
            !grants.admin && permissions.all(|it| *it == Permission::Read)
        })
    }

    /// The client that a new cluster begins with: the administrator `admin`.
    pub fn first(key: [u8; 32]) -> RegisteredClient {
        let name = Name::parse("client", "admin").expect("the constant is a name");
        RegisteredClient::new(name, key, Grants::admin())
    }

    /// Whether the client can grant permissions to others.
    pub fn is_administrator(&self) -> bool {
        self.grants.admin && !self.disabled
    }

    /// Fails if the client is disabled, or if the hash of its key does not begin with `key`.
    pub fn require_key<const N: usize>(&self, key: &[u8; N]) -> Result<(), Failure> {
        match (self.key.starts_with(key), self.disabled) {
            (false, _) => Err(self.unauthenticated("has another key now")),
            (true, true) => Err(self.unauthenticated("is disabled")),
            (true, false) => Ok(()),
        }
    }

    pub fn require_enabled(&self) -> Result<(), Failure> {
        self.require_key(&self.key)
    }

    pub(super) fn unauthenticated(&self, problem: &str) -> Failure {
        Failure::new(Code::Unauthenticated, format!("the client {} {problem}", self.name))
            .hint("ask an administrator of the cluster")
    }

    /// Fails if the client does not have this permission in the namespace. Whether the namespace
    /// exists makes no difference. The request is aborted if it loses this permission.
    pub fn require(&self, namespace: &Name, permission: Permission) -> Result<(), Failure> {
        if self.grants.permission_in(namespace) >= Some(permission) {
            return Ok(());
        }
        if self.guest_permission_in(namespace) >= Some(permission) {
            self.guest.rely_on(namespace, permission);
            return Ok(());
        }
        Err(self.lacks(&format!("{namespace}={}", permission.as_str())))
    }

    /// Like `require`, for a namespace that the request has not named. Unless the client may know that
    /// name, the refusal uses `description`, like "the source of pr-1".
    pub fn require_indirect(
        &self,
        namespace: &Name,
        permission: Permission,
        description: impl Display,
    ) -> Result<(), Failure> {
        if self.may_monitor(namespace) {
            return self.require(namespace, permission);
        }
        Err(self.lacks(&format!("{} for {description}", permission.as_str())))
    }

    /// Whether the client has this permission in the namespace. Use it to filter a result, and
    /// `require` to admit a request.
    pub fn has(&self, namespace: &Name, permission: Permission) -> bool {
        self.grants.permission_in(namespace).max(self.guest_permission_in(namespace))
            >= Some(permission)
    }

    fn guest_permission_in(&self, namespace: &Name) -> Option<Permission> {
        let invited = self.guest.permission_in(namespace);
        self.credential
            .restriction()
            .map_or(invited, |limit| invited.min(limit.permission_in(namespace)))
    }

    /// Whether the client may see the mirrors, slots and sizes of a namespace. They reveal names of
    /// collections, but no keys or values.
    pub fn may_monitor(&self, namespace: &Name) -> bool {
        self.grants.operate || self.has(namespace, Permission::Read)
    }

    /// Fails if the client is not an administrator.
    pub fn require_admin(&self) -> Result<(), Failure> {
        if !self.grants.admin {
            return Err(self.lacks("admin"));
        }
        Ok(())
    }

    /// Fails unless the client has this name, or is an administrator. A restricted access token
    /// does not count as its client, or it could create an unrestricted token.
    pub fn require_self_or_admin(&self, name: &Name) -> Result<(), Failure> {
        let is_self = self.name == *name && !self.is_restricted();
        if is_self { Ok(()) } else { self.require_admin() }
    }

    /// Fails if the client may not operate the cluster.
    pub fn require_operate(&self) -> Result<(), Failure> {
        if !self.grants.admin && !self.grants.operate {
            return Err(self.lacks("operate"));
        }
        Ok(())
    }

    fn lacks(&self, grant: &str) -> Failure {
        let message = format!("the client {} lacks the grant {grant}", self.name);
        match self.credential.restriction() {
            Some(_) => Failure::new(Code::PermissionDenied, format!("this token of {message}"))
                .hint("use a token that has this grant; its client needs it, too"),
            None => Failure::new(Code::PermissionDenied, message),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_right_includes_lesser_ones_in_its_namespace_only() {
        let name = |text: &str| Name::parse("name", text).unwrap();
        let grants = Grants::parse(&["prod=write"]).unwrap();
        let client = RegisteredClient::new(name("app"), [0; 32], grants);
        assert!(
            client.has(&name("prod"), Permission::Read)
                && client.has(&name("prod"), Permission::Write)
        );
        assert!(
            !client.has(&name("prod"), Permission::Own)
                && !client.has(&name("lab"), Permission::Read)
        );
        let failure = client.require(&name("lab"), Permission::Read).unwrap_err();
        assert_eq!(failure.code, Code::PermissionDenied);
        assert_eq!(failure.message, "the client app lacks the grant lab=read");
        assert!(client.require_admin().is_err() && client.require_operate().is_err());
    }
}
