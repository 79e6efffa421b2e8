//! Every credential that the cluster accepts, and what a request with it may do.
//!
//! A client has a key, and may have access tokens and an S3 key. A request has the grants of its
//! client and the client's invitations to clones, as far as its access token permits them. It is
//! checked three times:
//!
//! | when | by | fails if |
//! |---|---|---|
//! | it arrives | `client`, `bearer`, `signer` | the credential is invalid |
//! | it continues after a wait | `confirm` | the credential is no longer valid, or a permission was lost |
//! | its command is applied | `sender` | the credential was revoked |
//!
//! The register is a copy of rows of the state, so its checks never read the disk.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{
    AccessToken, BearerToken, Code, CommitTime, Credential, Failure, GuestPermissions, Invitations,
    Keyring, Name, RegisteredClient, S3KeyHash, TokenId,
};

/// The credentials of all clients. Its parts are shared, because every change copies the register.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Register {
    pub keyring: Arc<Keyring>,
    /// The clients as administrators have configured them, without their invitations.
    pub clients: BTreeMap<Name, Arc<RegisteredClient>>,
    /// The access tokens, by client.
    pub access_tokens: Arc<BTreeMap<(Name, TokenId), AccessToken>>,
    /// The S3 keys, by client.
    pub s3_keys: Arc<BTreeMap<Name, S3KeyHash>>,
    /// The invitations to clones, by guest.
    pub invitations: Arc<BTreeMap<Name, Arc<Invitations>>>,
}

impl Register {
    /// The enabled client with this name and key. Call it once for each request.
    pub fn client(&self, name: &Name, key: &[u8; 32]) -> Result<Arc<RegisteredClient>, Failure> {
        let client = self.registered(name)?;
        client.require_key(key)?;
        Ok(self.with_key(client))
    }

    /// The enabled client of a valid access token.
    pub fn bearer(
        &self,
        token: &BearerToken,
        now: CommitTime,
    ) -> Result<RegisteredClient, Failure> {
        let known = self.valid_token(&token.client, &token.hash(), now)?;
        let client = self.registered(&token.client)?;
        client.require_enabled()?;
        Ok(self.with_token(client, known))
    }

    /// The enabled client that has this S3 key.
    pub fn signer(&self, name: &Name, s3_key: &S3KeyHash) -> Option<RegisteredClient> {
        let client = self.clients.get(name)?;
        if client.disabled || self.s3_keys.get(name) != Some(s3_key) {
            return None;
        }
        let hash = *s3_key.valid_for(client)?;
        Some(RegisteredClient {
            key: hash,
            credential: Credential::S3Key(hash),
            guest: self.guest_permissions(client),
            ..RegisteredClient::clone(client)
        })
    }

    /// A registered client as the sender of a command. For `hash`, see `Principal::key`. Only the
    /// node that receives a request checks the expiry of its access token.
    pub fn sender(
        &self,
        client: &Arc<RegisteredClient>,
        hash: &[u8; 8],
    ) -> Result<Arc<RegisteredClient>, Failure> {
        if let Some(token) = self.access_tokens.get(&(client.name.clone(), TokenId(*hash))) {
            client.require_enabled()?;
            return Ok(Arc::new(self.with_token(client, token)));
        }
        match self.s3_key_of(client) {
            Some(s3_key) if s3_key.starts_with(hash) => client.require_enabled()?,
            _ => client.require_key(hash)?,
        }
        Ok(self.with_key(client))
    }

    /// Fails with `Unauthenticated` if the credential of a request has expired or was revoked, and
    /// with `Unavailable` if the request has lost a permission.
    pub fn confirm(&self, caller: &RegisteredClient, now: CommitTime) -> Result<(), Failure> {
        let client = self.registered(&caller.name)?;
        client.require_enabled()?;
        match &caller.credential {
            Credential::Key => client.require_key(&caller.key)?,
            Credential::Token(token) => {
                if self.valid_token(&caller.name, &token.hash, now)? != token {
                    return Err(grants_changed(caller));
                }
            }
            Credential::S3Key(hash) if self.s3_key_of(client) == Some(hash) => {}
            Credential::S3Key(_) => return Err(client.unauthenticated("no longer has this S3 key")),
        }
        let is_still_invited = caller.guest.confirm(self.invitations.get(&caller.name));
        if is_still_invited && client.grants.includes(&caller.grants) {
            return Ok(());
        }
        Err(grants_changed(caller))
    }

    /// Like `confirm`, but also fails if the request might have more permissions when it is
    /// retried.
    pub fn confirm_denial(
        &self,
        caller: &RegisteredClient,
        now: CommitTime,
    ) -> Result<(), Failure> {
        self.confirm(caller, now)?;
        let client = self.registered(&caller.name)?;
        let grants = caller.credential.restrict(&client.grants);
        if grants == caller.grants && self.guest_permissions(client) == caller.guest {
            return Ok(());
        }
        Err(grants_changed(caller))
    }

    /// This register without the invitations that `earlier` does not have.
    pub fn without_invitations_since(self: &Arc<Self>, earlier: &Register) -> Arc<Register> {
        if Arc::ptr_eq(&self.invitations, &earlier.invitations) {
            return self.clone();
        }
        let mut invitations = BTreeMap::clone(&self.invitations);
        for (guest, current) in &mut invitations {
            let before = earlier.invitations.get(guest).cloned().unwrap_or_default();
            if *current != before {
                Arc::make_mut(current).retain(|namespace, _| before.contains_key(namespace));
            }
        }
        Arc::new(Register { invitations: Arc::new(invitations), ..Register::clone(self) })
    }

    /// The access tokens of a client, expired or not.
    pub fn access_tokens_of(&self, client: &Name) -> impl Iterator<Item = &AccessToken> + use<'_> {
        let first = (client.clone(), TokenId([0; 8]));
        let last = (client.clone(), TokenId([u8::MAX; 8]));
        self.access_tokens.range(first..=last).map(|(_, token)| token)
    }

    /// The hash of the S3 key of a registered client.
    pub fn s3_key_of(&self, client: &RegisteredClient) -> Option<&[u8; 32]> {
        self.s3_keys.get(&client.name)?.valid_for(client)
    }

    fn registered(&self, name: &Name) -> Result<&Arc<RegisteredClient>, Failure> {
        self.clients.get(name).ok_or_else(|| {
            Failure::new(Code::Unauthenticated, format!("the cluster has no client {name}"))
                .hint("ask an administrator of the cluster")
        })
    }

    fn valid_token(
        &self,
        client: &Name,
        hash: &[u8; 32],
        now: CommitTime,
    ) -> Result<&AccessToken, Failure> {
        let known = self.access_tokens.get(&(client.clone(), TokenId::of(hash)));
        let problem = match known.filter(|token| token.hash == *hash) {
            None => "is unknown, or was revoked",
            Some(token) if token.has_expired(now) => "has expired",
            Some(token) => return Ok(token),
        };
        Err(Failure::new(Code::Unauthenticated, format!("the access token {problem}"))
            .hint("`ratoon client token create CLIENT` makes a new one"))
    }

    fn with_key(&self, client: &Arc<RegisteredClient>) -> Arc<RegisteredClient> {
        if !self.invitations.contains_key(&client.name) {
            return client.clone();
        }
        let guest = self.guest_permissions(client);
        Arc::new(RegisteredClient { guest, ..RegisteredClient::clone(client) })
    }

    fn with_token(&self, client: &RegisteredClient, token: &AccessToken) -> RegisteredClient {
        let credential = Credential::Token(token.clone());
        let grants = credential.restrict(&client.grants);
        let guest = self.guest_permissions(client);
        RegisteredClient {
            credential,
            guest,
            ..RegisteredClient::new(client.name.clone(), token.hash, grants)
        }
    }

    fn guest_permissions(&self, client: &RegisteredClient) -> GuestPermissions {
        self.invitations.get(&client.name).cloned().map(GuestPermissions::new).unwrap_or_default()
    }
}

fn grants_changed(caller: &RegisteredClient) -> Failure {
    let message = format!("the grants of the client {} changed during the request", caller.name);
    Failure::new(Code::Unavailable, message).hint("try again")
}
