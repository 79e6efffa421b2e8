//! `client create|list|set|renew|drop`: the applications and people that may use the
//! cluster, and their permissions.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use serde_json::json;

use super::context::{Context, api_endpoints};
use super::enrollment::Token;
use super::failure::CliError;
use super::output::extended;
use super::{access_token, parse, text};
use crate::client_key::{ClientKey, subject_of};
use ratoon_api::types::Subject;
use ratoon_api::types::{Code, Failure, Grants, Name, Retry};
use ratoon_client::{Client, Profile, v1};

const GRANTS: &str = "\
Grants:
  NS=read    read records, their history and the metadata of collections
  NS=write   also write records
  NS=own     also create, configure, clone, tag and drop collections, and delete key ranges
  operate    status, digests, snapshots, transfers and leadership, but no records
  admin      everything, including nodes, clients and join tokens

A client without grants may only open sessions and see itself.";

const CREATE_HELP: &str = "\
Writes a profile that contains the client's only key. Copy the file to the machine of the client,
and delete it here. For another cluster, use --token instead, so that no key travels.

Examples:
  ratoon client create shop --grant prod=write --grant stock=read
  ratoon client create alice --grant admin
  ratoon client create backup --grant prod=read --output backup.toml
  ratoon client create shop-7 --grant catalog=read --token 7d >shop-7.token
  kubectl exec ratoon-0 -- ratoon client create bob --grant admin --output - >bob.toml";

const SET_HELP: &str = "\
Examples:
  ratoon client set shop --grant prod=read --grant stock=read
  ratoon client set alice --disabled true
  ratoon client set ship-7 --expected-absence 3d";

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Register a client, and write a profile for it.
    #[command(after_help = format!("{GRANTS}\n\n{CREATE_HELP}"))]
    Create {
        /// Name of the client.
        #[arg(value_parser = parse::client)]
        name: Name,
        /// A permission to grant; may be repeated.
        #[arg(long = "grant", value_name = "GRANT")]
        grants: Vec<String>,
        /// Succeed if the client exists and has these grants. It keeps its key, so no profile is written.
        #[arg(long)]
        if_not_exists: bool,
        #[command(flatten)]
        output: Output,
    },
    /// List the clients. Without the admin grant, you see only your own.
    List,
    /// Change the grants of a client, or disable it.
    #[command(after_help = format!("{GRANTS}\n\n{SET_HELP}"))]
    #[command(group(ArgGroup::new("setting").required(true).multiple(true)))]
    Set {
        /// Name of the client.
        #[arg(value_parser = parse::client)]
        name: Name,
        /// Replace its grants; may be repeated. It keeps the access that `clone --grant` gave it.
        #[arg(long = "grant", group = "setting", value_name = "GRANT")]
        grants: Option<Vec<String>>,
        /// Whether to reject all its requests, including those in flight. Disabling a client revokes
        /// its access tokens and its S3 key.
        #[arg(long, group = "setting", value_name = "BOOL")]
        disabled: Option<bool>,
        /// For a site: how long its mirrors may be silent before `ratoon status` warns. 0s removes that.
        #[arg(long, group = "setting", value_name = "DURATION", value_parser = parse::duration_or_none)]
        expected_absence: Option<Duration>,
    },
    /// Rotate a client's key, and write a profile with the new one. The old key stops working.
    ///
    /// For your own client, this replaces the profile in use. `ratoon profile renew` keeps the key.
    Renew {
        /// Name of the client.
        #[arg(value_parser = parse::client)]
        name: Name,
        #[command(flatten)]
        output: Output,
    },
    /// Issue and print new S3 credentials for a client. Its previous ones stop working.
    S3Key {
        /// Name of the client.
        #[arg(value_parser = parse::client)]
        name: Name,
    },
    /// Manage access tokens, which authenticate HTTP requests as a client.
    #[command(subcommand)]
    Token(access_token::Verb),
    /// Remove a client.
    Drop {
        /// Name of the client.
        #[arg(value_parser = parse::client)]
        name: Name,
    },
}

#[derive(Debug, Args)]
pub struct Output {
    /// The profile to write; `-` prints it [default: the profile NAME in the configuration directory].
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Instead of a profile, print an enrollment token that is valid for this long. With it, `ratoon remote
    /// add` in another cluster registers its own key, once.
    #[arg(long, value_name = "DURATION", value_parser = parse::duration, conflicts_with = "output")]
    token: Option<Duration>,
}

impl Output {
    fn is_printed(&self) -> bool {
        self.output.as_deref() == Some(Path::new("-"))
    }
}

pub async fn run(context: &Context, verb: Verb) -> Result<(), CliError> {
    let client = context.default_client()?;
    match verb {
        Verb::Create { name, grants, if_not_exists, output } => {
            let grants = Grants::parse(&grants)?;
            if if_not_exists {
                let clients = client.list_clients().await?;
                if let Some(found) = clients.iter().find(|found| found.name == name.as_str()) {
                    return keep_existing(context, found, &grants, &output);
                }
            }

            let request = v1::CreateClientRequest {
                name: name.to_string(),
                grants: grants.to_texts(),
                ..Default::default()
            };
            if let Some(ttl) = output.token {
                let token = new_token(context, &client, &name).await?;
                let request =
                    v1::CreateClientRequest { token: Some(token.to_proto(ttl)), ..request };
                client.call(request).await?;
                return print_token(context, &token);
            }

            let new = NewProfile::stage(context, &client, &name, output, false).await?;
            let certificate_request = new.request.clone().into();
            let created =
                client.call(v1::CreateClientRequest { certificate_request, ..request }).await;
            let is_printed = new.is_printed;
            let path = new.finish(created.clone().map(|it| it.certificates.unwrap_or_default()))?;
            note_missing_namespaces(context, &client, &grants).await;
            if is_printed {
                return print_profile(context, &path);
            }
            let document = extended(&created?, json!({"profile_path": path}));
            let text =
                format!("created client {name} with the grants: {grants}\n  profile  {path}");
            context.output.result(document, &text)
        }
        Verb::List => {
            let listed = client.call(v1::ListClientsRequest::default()).await?;
            let rows = listed.clients.iter().map(|client| {
                vec![
                    client.name.clone(),
                    client.grants.join(" "),
                    client.guest_grants.join(" "),
                    state_of(client),
                ]
            });
            let table =
                text::table(&["CLIENT", "GRANTS", "AS GUEST", "STATE"], &[], rows.collect());
            context.output.response(&listed, &table)
        }
        Verb::Set { name, grants, disabled, expected_absence } => {
            let grants = grants.as_deref().map(Grants::parse).transpose()?;
            set(context, &client, &name, grants, disabled, expected_absence).await
        }
        Verb::Renew { name, output: Output { token: Some(ttl), .. } } => {
            let token = new_token(context, &client, &name).await?;
            let request =
                v1::UpdateClientRequest { token: Some(token.to_proto(ttl)), ..update(&name) };
            client.call(request).await?;
            print_token(context, &token)
        }
        Verb::Renew { name, output } => {
            let new = NewProfile::stage(context, &client, &name, output, true).await?;
            let certificate_request = new.request.clone().into();
            let request = v1::UpdateClientRequest { certificate_request, ..update(&name) };
            let updated = client.call(request).await;
            let certificates = updated.clone().map(|it| it.certificates.unwrap_or_default());
            let is_printed = new.is_printed;
            let path = new.finish(certificates)?;
            if is_printed {
                return print_profile(context, &path);
            }
            let document = extended(&updated?, json!({"profile_path": path}));
            context
                .output
                .result(document, &format!("client {name} has a new key; its old key, its access tokens and any S3 credentials are refused\n  profile  {path}"))
        }
        Verb::S3Key { name } => {
            let key = client.create_s3_key(&name).await?;
            let secret = &key.secret_access_key;
            context.output.response(
                &key,
                &format!("AWS_ACCESS_KEY_ID={name}\nAWS_SECRET_ACCESS_KEY={secret}"),
            )
        }
        Verb::Token(verb) => access_token::run(context, verb).await,
        Verb::Drop { name } => {
            let request = v1::DropClientRequest { name: name.to_string(), session: None };
            context.output.response(&client.call(request).await?, &format!("dropped client {name}"))
        }
    }
}

fn state_of(client: &v1::Client) -> String {
    if client.disabled {
        "disabled".to_owned()
    } else if client.token_expires_unix_ms > 0 {
        format!(
            "not enrolled; its token is valid until {}",
            text::time(client.token_expires_unix_ms)
        )
    } else if client.expected_absence_ms > 0 {
        format!("may be away for {}", text::seconds(client.expected_absence_ms))
    } else {
        String::new()
    }
}

/// The profile in use, with the endpoints of all nodes, and the subject of its certificate.
async fn own_profile(context: &Context, client: &Client) -> Result<(Profile, Subject), CliError> {
    let mut endpoints = api_endpoints(client).await?;
    let mut profile = Profile::load_from(&context.config_directory()?, &context.global.profile)?;
    let own = subject_of(&profile.certificate_pem).ok_or_else(|| {
        CliError::usage("the profile has no certificate of a client", "use another --profile")
    })?;

    endpoints.retain(|endpoint| !profile.endpoints.contains(endpoint));
    profile.endpoints.extend(endpoints);
    Ok((profile, own))
}

async fn new_token(context: &Context, client: &Client, name: &Name) -> Result<Token, CliError> {
    let (profile, own) = own_profile(context, client).await?;
    Ok(Token::generate(profile, own.cluster(), name))
}

/// Fails if the token cannot be printed, because there is no other copy.
fn print_token(context: &Context, token: &Token) -> Result<(), CliError> {
    let output = context.output;
    let name = &token.client;
    output.note(&format!(
        "the client {name} waits for its key; save the token in a file in the other cluster, and run \
         `ratoon remote add REMOTE FILE` there"
    ));

    let text = token.to_string();
    let shown = if output.json { json!({"token": text}).to_string() } else { text };
    output.line(&shown).map_err(|_| {
        let hint = format!("`ratoon client renew {name} --token 7d` makes another");
        Failure::new(Code::LocalFault, "the token could not be printed").hint(hint).into()
    })
}

/// `client create --if-not-exists` for a client that exists.
fn keep_existing(
    context: &Context,
    found: &v1::Client,
    grants: &Grants,
    output: &Output,
) -> Result<(), CliError> {
    let name = &found.name;
    if found.grants != grants.to_texts() {
        let message = format!("the client {name} exists, with other grants");
        return Err(CliError::refused(
            "already_exists",
            message,
            "`ratoon client set` changes them",
        ));
    }
    // A script would save any message on stdout as the profile.
    if output.is_printed() || output.token.is_some() {
        let message = format!("the client {name} exists, and its key cannot be printed again");
        return Err(CliError::refused(
            "already_exists",
            message,
            "`ratoon client renew` replaces it",
        ));
    }

    let document = json!({"profile_path": null});
    context
        .output
        .result(document, &format!("client {name} exists already; no profile was written"))
}

fn update(name: &Name) -> v1::UpdateClientRequest {
    v1::UpdateClientRequest { name: name.to_string(), ..Default::default() }
}

async fn set(
    context: &Context,
    client: &Client,
    name: &Name,
    grants: Option<Grants>,
    disabled: Option<bool>,
    expected_absence: Option<Duration>,
) -> Result<(), CliError> {
    let request = v1::UpdateClientRequest {
        grants: grants.as_ref().map(Into::into),
        disabled,
        expected_absence_ms: expected_absence.map(parse::milliseconds),
        ..update(name)
    };
    let updated = client.call(request).await?;

    let mut lines = Vec::new();
    if let Some(grants) = grants {
        note_missing_namespaces(context, client, &grants).await;
        note_guest_grants(context, client, name).await;
        lines.push(format!("the client {name} has the grants: {grants}"));
    }
    if let Some(disabled) = disabled {
        let state = if disabled { "disabled" } else { "enabled" };
        lines.push(format!("{state} client {name} at index {}", updated.index));
    }
    if let Some(absence) = expected_absence.map(parse::milliseconds) {
        lines.push(format!("the client {name} may be away for {}", text::seconds(absence)));
    }
    context.output.response(&updated, &lines.join("\n"))
}

/// Prints a note for each granted namespace that does not exist. It may be created later, but more
/// often its name is mistyped.
async fn note_missing_namespaces(context: &Context, client: &Client, grants: &Grants) {
    let Ok(namespaces) = client.list_namespaces().await else { return };
    for name in grants.namespaces.keys() {
        if !namespaces.iter().any(|namespace| namespace.name == name.as_str()) {
            context.output.note(&format!("there is no namespace {name} yet"));
        }
    }
}

/// Prints a profile, and then deletes its file. The file has the only copy of the key, so it stays
/// if printing fails.
fn print_profile(context: &Context, path: &str) -> Result<(), CliError> {
    let is_printed = std::fs::read(path).is_ok_and(|text| context.output.bytes(&text).is_ok());
    if !is_printed {
        let message = "the client has its key, but its profile could not be printed";
        return Err(Failure::new(Code::LocalFault, message)
            .hint(format!("it is in {path}"))
            .into());
    }
    // A leftover file is private, and commands ignore it.
    let _removed = std::fs::remove_file(path);
    Ok(())
}

/// The profile of a client whose key is not registered yet. The key is on disk before the cluster
/// registers it, so no failure can lose it.
struct NewProfile {
    profile: Profile,
    /// The certificate signing request for the new key, PKCS#10.
    request: Vec<u8>,
    staged: PathBuf,
    path: PathBuf,
    /// Whether the profile is to be printed. `path` is then only a temporary file.
    is_printed: bool,
}

impl NewProfile {
    /// Generates a key, and writes the profile under a temporary name. With `replaces`, an existing
    /// profile of this client may be overwritten.
    async fn stage(
        context: &Context,
        client: &Client,
        name: &Name,
        output: Output,
        replaces: bool,
    ) -> Result<NewProfile, CliError> {
        let directory = context.config_directory()?;
        let (mut profile, own) = own_profile(context, client).await?;
        let subject = Subject::Client { cluster: own.cluster(), name: name.clone() };

        let is_printed = output.is_printed();
        let loaded_from = profile.file.take();
        let replaced = if own == subject { loaded_from } else { None };
        let path = match output.output.or(replaced) {
            Some(_) if is_printed => Profile::path_in(&directory, name.as_str())?
                .with_extension(format!("unprinted-{:08x}", rand::random::<u32>())),
            Some(path) => path,
            None => Profile::path_in(&directory, name.as_str())?,
        };

        let is_its_own = |old: Profile| subject_of(&old.certificate_pem).as_ref() == Some(&subject);
        let is_taken = path.metadata().is_ok_and(|found| !found.is_file() || found.len() > 0);
        if is_taken && !(replaces && Profile::read(&path).is_ok_and(is_its_own)) {
            let hint = "it may contain the only key of a client; name another file with --output";
            return Err(CliError::refused(
                "already_exists",
                format!("{} exists", path.display()),
                hint,
            ));
        }

        let key = ClientKey::generate(&subject)?;
        profile.key_pem = key.key_pem;
        profile.certificate_pem = key.certificate_pem;

        let staged = path.with_extension(format!("new-{:08x}", rand::random::<u32>()));
        profile.save_as(&staged)?;
        Ok(NewProfile { profile, request: key.request, staged, path, is_printed })
    }

    /// Completes the profile with the cluster's response, and returns its path.
    fn finish(self, answer: Result<v1::Certificates, Failure>) -> Result<String, Failure> {
        let NewProfile { profile, staged, path, .. } = self;
        let is_refused = answer.as_ref().is_err_and(|failure| failure.retry != Retry::Unknown);
        let saved = answer.map(|new| profile.with_certificates(&new)).and_then(|new| {
            match Profile::read(&path) {
                Ok(_) => Profile::edit_file(&path, |old| *old = new),
                Err(_) => new.save_as(&path),
            }
        });
        match saved {
            Err(failure) if !is_refused => Err(failure.hint(format!(
                "if the cluster has registered the new key, use {} as the profile",
                staged.display()
            ))),
            saved => {
                // A leftover file is private, and commands ignore it.
                let _removed = std::fs::remove_file(&staged);
                saved.map(|()| path.display().to_string())
            }
        }
    }
}

async fn note_guest_grants(context: &Context, client: &Client, name: &Name) {
    let Ok(clients) = client.list_clients().await else { return };
    for listed in clients {
        if listed.name == name.as_str() && !listed.guest_grants.is_empty() {
            context.output.note(&format!(
                "as a guest of clones, it keeps: {}",
                listed.guest_grants.join(" ")
            ));
        }
    }
}
