//! Enrollment tokens. `client create --token` prints one, and with it `remote add` registers a key that
//! never leaves its cluster.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fmt, fs};

use data_encoding::BASE64URL_NOPAD;
use ratoon_api::types::{ClusterId, Code, Digest, Failure, Name, Subject, TokenId};
use ratoon_client::{Client, ClientOptions, Profile, v1};
use serde::{Deserialize, Serialize};

use super::client_key::{ClientKey, request_for};
use super::context::Context;
use super::failure::CliError;
use super::parse;

/// Lets secret scanners recognize a token. The digit is the version of the format.
const PREFIX: &str = "ratoon-enroll1.";

/// All that a machine needs to find a cluster, trust it, and become its client. As text: the prefix,
/// and these fields as JSON in base64url.
#[derive(Serialize, Deserialize)]
pub struct Token {
    cluster: String,
    pub client: String,
    pub endpoints: Vec<String>,
    ca_pem: String,
    secret: [u8; 32],
}

impl Token {
    /// A token with a new secret, for the cluster of `profile`.
    pub fn generate(profile: Profile, cluster: ClusterId, client: &Name) -> Token {
        let Profile { endpoints, ca_pem, .. } = profile;
        let (cluster, client) = (cluster.to_string(), client.to_string());
        Token { cluster, client, endpoints, ca_pem, secret: rand::random() }
    }

    /// What an administrator sends to the cluster.
    pub fn to_proto(&self, ttl: Duration) -> v1::EnrollmentToken {
        v1::EnrollmentToken {
            secret: self.secret.to_vec().into(),
            ttl_ms: parse::milliseconds(ttl),
        }
    }

    /// The token in a text, such as the output of `client create --json`; `None` if there is none.
    pub fn find(text: &str) -> Result<Option<Token>, CliError> {
        let mut words = text.split(|letter: char| letter.is_whitespace() || letter == '"');
        let Some(encoded) = words.find_map(|word| word.strip_prefix(PREFIX)) else {
            return Ok(None);
        };
        let json = BASE64URL_NOPAD.decode(encoded.as_bytes()).map_err(|_| corrupt())?;
        serde_json::from_slice(&json).map_err(|_| corrupt())
    }

    /// Makes a key, and registers it. Returns the client's profile, and a file that the caller removes
    /// once it has succeeded. The file has the key, so that a command that is repeated after any
    /// failure presents the same one.
    pub async fn redeem(&self, context: &Context) -> Result<(Profile, PathBuf), CliError> {
        let id = TokenId::of(&Digest::of(&self.secret).0);
        let staged = context.config_directory()?.join(format!("profiles/{id}.enrolling"));
        self.stage_key(&staged)?;
        let profile =
            Profile { endpoints: self.endpoints.clone(), file: None, ..Profile::read(&staged)? };

        let request = v1::EnrollClientRequest {
            name: self.client.clone(),
            secret: self.secret.to_vec().into(),
            certificate_request: request_for(&profile.key_pem)?.into(),
        };
        let anonymous =
            Profile { certificate_pem: String::new(), key_pem: String::new(), ..profile.clone() };
        let enrolled =
            connect(context, &anonymous)?.call(request).await.inspect_err(|failure| {
                if [Code::TokenUnknown, Code::TokenUsed, Code::TokenExpired].contains(&failure.code)
                {
                    // The key will never be registered. A leftover file is private, and commands ignore it.
                    let _removed = fs::remove_file(&staged);
                }
            })?;
        Ok((profile.with_certificates(&enrolled.certificates.unwrap_or_default()), staged))
    }

    /// Writes a new key to `staged`, unless an earlier or concurrent command has done so. Unlike a rename,
    /// a hard link never replaces a file.
    fn stage_key(&self, staged: &Path) -> Result<(), CliError> {
        let own = staged.with_extension(format!("new-{:08x}", rand::random::<u32>()));
        self.new_profile()?.save_as(&own)?;
        let linked = fs::hard_link(&own, staged).or_else(|error| match error.kind() {
            ErrorKind::AlreadyExists => Ok(()),
            _ => Err(error),
        });
        // The key must be durable before the token is used up.
        let synced = |()| fs::File::open(staged.parent().unwrap_or(staged))?.sync_all();
        let stored = linked.and(fs::remove_file(&own)).and_then(synced);
        stored.map_err(CliError::file(format!("could not write {}", staged.display())))
    }

    fn new_profile(&self) -> Result<Profile, CliError> {
        let cluster: ClusterId = self.cluster.parse().map_err(|_| corrupt())?;
        let name = Name::parse("client", &self.client).map_err(|_| corrupt())?;
        let ClientKey { key_pem, certificate_pem, .. } =
            ClientKey::generate(&Subject::Client { cluster, name })?;
        let (server_name, ca_pem) = (cluster.server_name(), self.ca_pem.clone());
        Ok(Profile { server_name, ca_pem, certificate_pem, key_pem, ..Profile::default() })
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let json = serde_json::to_vec(self).map_err(|_| fmt::Error)?;
        write!(f, "{PREFIX}{}", BASE64URL_NOPAD.encode(&json))
    }
}

/// Connects to another cluster as a node would: through the proxy of the environment.
pub fn connect(context: &Context, profile: &Profile) -> Result<Client, Failure> {
    let timeout = context.global.timeout.unwrap_or(ClientOptions::default().timeout);
    Ok(Client::connect_to_remote(profile, Duration::ZERO)?.with_timeout(timeout))
}

fn corrupt() -> CliError {
    CliError::usage("the enrollment token is corrupt", "copy all that `ratoon client` has printed")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_found_in_any_output_and_no_part_of_it_is() {
        let profile = Profile { endpoints: vec!["hub:7402".into()], ..Profile::default() };
        let name = Name::parse("client", "lyon").unwrap();
        let text = Token::generate(profile, ClusterId([7; 16]), &name).to_string();

        for output in [format!("{text}\n"), format!(r#"{{"token":"{text}"}}"#)] {
            assert_eq!(Token::find(&output).unwrap().unwrap().to_string(), text);
        }
        assert!(Token::find("endpoints = []").unwrap().is_none());
        assert!((PREFIX.len()..text.len()).all(|end| Token::find(&text[..end]).is_err()));
    }
}
