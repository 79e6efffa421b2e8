//! The clients of a cluster, and what each of them may do.

use super::{Code, CommitTime, Failure, Grants, Name, Right};

/// A program or person that may use the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RegisteredClient {
    /// As in its certificate.
    pub name: Name,
    /// BLAKE3 of the public key in its certificate (SubjectPublicKeyInfo, DER). The cluster accepts no
    /// other key for this name. For the bearer of an access token, this is the hash of the token.
    pub key: [u8; 32],
    /// What it may do while it is not disabled.
    pub grants: Grants,
    /// The cluster refuses all its requests.
    pub disabled: bool,
}

/// The client that sent a command, as a log entry names it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Principal {
    pub name: Name,
    /// The beginning of the key's hash. The node that received the command has compared the whole hash;
    /// this part shows whether the key was replaced since.
    pub key: [u8; 8],
}

/// Lets its bearer act as a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AccessToken {
    /// See `BearerToken::hash`.
    pub hash: [u8; 32],
    pub expires: CommitTime,
}

impl AccessToken {
    /// Either clock ends a token, as it does a join token.
    pub fn has_expired(&self, now: CommitTime) -> bool {
        self.expires.monotonic_ms <= now.monotonic_ms || self.expires.unix_ms <= now.unix_ms
    }
}

impl RegisteredClient {
    /// This client as the sender of a command.
    pub fn principal(&self) -> Principal {
        Principal { name: self.name.clone(), key: std::array::from_fn(|at| self.key[at]) }
    }

    /// The client that a new cluster begins with: the administrator `admin`.
    pub fn first(key: [u8; 32]) -> RegisteredClient {
        let name = Name::parse("client", "admin").expect("the constant is a name");
        RegisteredClient { name, key, grants: Grants::admin(), disabled: false }
    }

    /// Whether the client can give rights to others.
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

    fn unauthenticated(&self, problem: &str) -> Failure {
        Failure::new(Code::Unauthenticated, format!("the client {} {problem}", self.name))
            .hint("ask an administrator of the cluster")
    }

    /// Fails if the client does not have this right in the namespace. Whether the namespace exists
    /// makes no difference.
    pub fn require(&self, namespace: &Name, right: Right) -> Result<(), Failure> {
        match self.has(namespace, right) {
            true => Ok(()),
            false => Err(self.lacks(&format!("{namespace}={}", right.as_str()))),
        }
    }

    /// Whether the client has this right in the namespace.
    pub fn has(&self, namespace: &Name, right: Right) -> bool {
        self.grants.admin || self.grants.right_in(namespace).is_some_and(|held| held >= right)
    }

    /// Whether the client may see the mirrors, slots and sizes of a namespace. They reveal names of
    /// collections, but no keys or values.
    pub fn may_monitor(&self, namespace: &Name) -> bool {
        self.grants.operate || self.has(namespace, Right::Read)
    }

    /// Fails if the client is not an administrator.
    pub fn require_admin(&self) -> Result<(), Failure> {
        match self.grants.admin {
            true => Ok(()),
            false => Err(self.lacks("admin")),
        }
    }

    /// Fails unless the client has this name, or is an administrator.
    pub fn require_self_or_admin(&self, name: &Name) -> Result<(), Failure> {
        if self.name == *name { Ok(()) } else { self.require_admin() }
    }

    /// Fails if the client may not operate the cluster.
    pub fn require_operate(&self) -> Result<(), Failure> {
        match self.grants.admin || self.grants.operate {
            true => Ok(()),
            false => Err(self.lacks("operate")),
        }
    }

    fn lacks(&self, grant: &str) -> Failure {
        let message = format!("the client {} lacks the grant {grant}", self.name);
        Failure::new(Code::PermissionDenied, message)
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
        let client = RegisteredClient { name: name("app"), key: [0; 32], grants, disabled: false };
        assert!(client.has(&name("prod"), Right::Read) && client.has(&name("prod"), Right::Write));
        assert!(!client.has(&name("prod"), Right::Own) && !client.has(&name("lab"), Right::Read));
        let failure = client.require(&name("lab"), Right::Read).unwrap_err();
        assert_eq!(failure.code, Code::PermissionDenied);
        assert_eq!(failure.message, "the client app lacks the grant lab=read");
        assert!(client.require_admin().is_err() && client.require_operate().is_err());
    }
}
