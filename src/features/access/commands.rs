//! Commands on the registered clients.

use std::time::Duration;

use ratoon_model::limits::ACCESS_TOKEN_TTL_MAX;
use ratoon_model::proto::internal::v1::{CreateAccessToken, CreateClient, UpdateClient};
use ratoon_model::proto::{DecodeError, client_from, v1};
use ratoon_model::types::{Grants, RegisteredClient, ShownDuration, TokenId};
use ratoon_store::commands::hash_from;
use ratoon_store::transaction::audit::Audit;
use ratoon_store::transaction::plan::{Planned, Rules};

use super::enrollment::{self, Redemption};
use super::{access_tokens, clients};

pub fn create_client(message: CreateClient) -> Planned<()> {
    let client = RegisteredClient::new(
        client_from(&message.name)?,
        hash_from("key's hash", &message.key)?,
        Grants::parse(&message.grants)?,
    );
    let token_ttl = message.token_ttl_ms.map(ttl_from).transpose()?;
    let audit = Audit::access("create client", format!("{} with {}", client.name, client.grants));
    Ok(Rules::admin().audit(audit).call(move |tx| {
        if let Some(ttl) = token_ttl {
            enrollment::issue_token(tx, &client.name, client.key, ttl)?;
        }
        clients::create_client(tx, client)
    }))
}

pub fn update_client(message: UpdateClient) -> Planned<()> {
    let name = client_from(&message.name)?;
    let key = message.key.map(|key| hash_from("key's hash", &key)).transpose()?;
    let grants = match message.grants {
        Some(list) => Some(Grants::parse(&list.grants)?),
        None => None,
    };
    let token_ttl = message.token_ttl_ms.map(ttl_from).transpose()?;
    let redeemed =
        message.redeemed_token.map(|hash| hash_from("token's hash", &hash)).transpose()?;
    let redemption =
        redeemed.zip(key).map(|(token, key)| Redemption { client: name.clone(), token, key });
    let UpdateClient { disabled, expected_absence_ms, .. } = message;

    let new_grants = grants.as_ref().map(|grants| format!(" with {grants}")).unwrap_or_default();
    let new_key = match (key, token_ttl, redeemed) {
        (None, ..) => "",
        (_, Some(_), _) => " with an enrollment token",
        (_, _, Some(_)) => " with a key for its enrollment token",
        _ => " with a new key",
    };
    let new_state = match disabled {
        Some(true) => " disabled",
        Some(false) => " enabled",
        None => "",
    };
    Ok(Rules::admin()
        .audit(Audit::access("update client", format!("{name}{new_grants}{new_key}{new_state}")))
        .call(move |tx| {
            if let Some(redemption) = redemption {
                redemption.check(tx, tx.time())?;
            }
            clients::update_client(tx, &name, key, grants, disabled)?;
            if let Some((hash, ttl)) = key.zip(token_ttl) {
                enrollment::issue_token(tx, &name, hash, ttl)?;
            }
            expected_absence_ms.map_or(Ok(()), |ms| clients::expect_absence(tx, &name, ms))
        }))
}

pub fn drop_client(request: v1::DropClientRequest) -> Planned<v1::DropClientResponse> {
    let name = client_from(&request.name)?;
    Ok(Rules::admin().audit(Audit::access("drop client", &name)).call(move |tx| {
        clients::drop_client(tx, &name)?;
        Ok(v1::DropClientResponse { index: tx.index() })
    }))
}

pub fn create_access_token(message: CreateAccessToken) -> Planned<v1::CreateAccessTokenResponse> {
    let client = client_from(&message.client)?;
    let ttl = ttl_from(message.ttl_ms)?;
    let hash = hash_from("token's hash", &message.secret_hash)?;
    let restriction = match &message.grants[..] {
        [] => None,
        grants => Some(Grants::parse(grants)?),
    };
    // The grants are left out: any client could fill the audit log with long lists.
    let remark = if restriction.is_some() { ", restricted" } else { "" };
    let object = format!("{} of {client}{remark}", TokenId::of(&hash));
    Ok(Rules::self_or_admin(&client)
        .audit(token_audit("create access token", object))
        .call(move |tx| access_tokens::create_access_token(tx, &client, hash, ttl, restriction)))
}

pub fn revoke_access_token(
    request: v1::RevokeAccessTokenRequest,
) -> Planned<v1::RevokeAccessTokenResponse> {
    let client = client_from(&request.client)?;
    // The text is not echoed in the error: it may be a whole access token.
    let Ok(id) = request.id.parse::<TokenId>() else {
        return Err(DecodeError::refused("the id of an access token has 16 hexadecimal digits"));
    };
    Ok(Rules::token_or_owner(&client, id)
        .audit(token_audit("revoke access token", format!("{id} of {client}")))
        .call(move |tx| {
            access_tokens::revoke_access_token(tx, &client, id)?;
            Ok(v1::RevokeAccessTokenResponse { index: tx.index() })
        }))
}

fn ttl_from(ttl_ms: u64) -> Result<Duration, DecodeError> {
    let ttl = Duration::from_millis(ttl_ms);
    if ttl.is_zero() || ttl > ACCESS_TOKEN_TTL_MAX {
        let longest = ShownDuration(ACCESS_TOKEN_TTL_MAX);
        return Err(DecodeError::refused(format!("a token expires after 1 ms to {longest}")));
    }
    Ok(ttl)
}

/// The audit line for a change of an access token. It goes to the part for data: every client can
/// cause these lines, so they must not displace the administrators' changes of access.
fn token_audit(action: &'static str, object: String) -> Audit {
    Audit::data(action, object)
}
