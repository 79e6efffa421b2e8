//! `remote`: the other clusters that this one may call, and its credentials there.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use ratoon_api::limits::IDLE_HEARTBEAT_DEFAULT;
use ratoon_api::types::{Code, Failure, Name, Scope, Subject};
use ratoon_client::{Client, Profile, v1};

use super::client_key::subject_of;
use super::context::Context;
use super::enrollment::{self, Token};
use super::failure::CliError;
use super::fetch::find_push;
use super::{parse, text};

const ADD_EXAMPLES: &str = "\
With an enrollment token, the command makes a key here, and registers it in the other cluster. This
cluster stores the key, and its nodes use it to call the other one. Give its client there only the
permission that the replication needs:
  read   to fetch and to mirror
  write  to push to a mirror that was created with --pushed-by
  own    to push otherwise, to promote, and for --max-lag

The command and the nodes connect through the proxy in their HTTPS_PROXY, if they have one.

Example:
  ratoon client create shop-7 --grant prod=read --token 7d >shop-7.token  in the other cluster
  ratoon remote add central shop-7.token                                  in this cluster";

const RESUME_HELP: &str = "\
Resume a remote only if the original cluster is gone, and never in a drill. `ratoon init --from`
suspends all remotes, because the new cluster would call them with the identity of the original.
Once a remote is resumed, its mirrors continue.";

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Register another cluster as a remote.
    #[command(after_help = ADD_EXAMPLES)]
    Add(AddArguments),
    /// Change the addresses or the heartbeat of a remote.
    #[command(group(ArgGroup::new("setting").args(["via", "heartbeat"]).required(true).multiple(true)))]
    Set {
        /// The name of the remote.
        #[arg(value_parser = parse::name)]
        name: Name,
        #[command(flatten)]
        options: Options,
    },
    /// List the remotes.
    List,
    /// Resume a remote that was suspended when this cluster was restored.
    #[command(after_help = RESUME_HELP)]
    Resume {
        /// The name of the remote.
        #[arg(value_parser = parse::name)]
        name: Name,
    },
    /// Remove a remote.
    Drop {
        /// The name of the remote.
        #[arg(value_parser = parse::name)]
        name: Name,
    },
}

#[derive(Debug, Args)]
pub struct Options {
    /// Address at which this cluster reaches the remote's API, instead of those that its nodes advertise.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = parse::endpoint)]
    via: Vec<String>,
    /// How often idle mirrors confirm that nothing has changed, from 1s to 10m; at first 5s. A longer one
    /// saves traffic, and notices a broken link later.
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    heartbeat: Option<Duration>,
}

#[derive(Debug, Args)]
pub struct AddArguments {
    /// The name of the remote in this cluster.
    #[arg(value_parser = parse::name)]
    name: Name,
    /// A file with an enrollment token or a profile of the other cluster, from `ratoon client create`.
    file: PathBuf,
    #[command(flatten)]
    options: Options,
    /// Also push to all mirrors that the remote has created for this client with --pushed-by. The
    /// remote thus chooses which collections it gets. Those that do not exist here are created.
    #[arg(long)]
    push: bool,
    /// Replace the key and the options of an existing remote. Replication with it continues.
    #[arg(long)]
    replace: bool,
}

pub async fn run(context: &Context, verb: Verb) -> Result<(), CliError> {
    let client = context.default_client()?;
    let change = |name: &Name, resume| {
        let remote = Some(Profile::default().to_remote(name));
        client.call(v1::SetRemoteRequest { remote, resume, ..Default::default() })
    };
    let (response, shown) = match verb {
        Verb::Add(arguments) => return add(context, &client, arguments).await,
        Verb::Set { name, options: Options { via, heartbeat } } => {
            let heartbeat_ms = heartbeat.map_or(0, parse::milliseconds);
            let profile = Profile { endpoints: via, ..Profile::default() };
            let remote = Some(v1::Remote { heartbeat_ms, ..profile.to_remote(&name) });
            let request = v1::SetRemoteRequest { remote, update: true, ..Default::default() };
            (client.call(request).await?, format!("changed remote {name}"))
        }
        Verb::Drop { name } => (change(&name, false).await?, format!("dropped remote {name}")),
        Verb::Resume { name } => (change(&name, true).await?, format!("resumed remote {name}")),
        Verb::List => return list(context, &client).await,
    };
    context.output.response(&response, &shown)
}

async fn add(context: &Context, client: &Client, arguments: AddArguments) -> Result<(), CliError> {
    let AddArguments { name, file, options: Options { via, heartbeat }, push, replace } = arguments;
    let endpoints = |own: Vec<String>| if via.is_empty() { own } else { via.clone() };
    let (profile, staged) = match read_token(&file)? {
        Some(mut token) => {
            if !replace {
                refuse_existing(client, &name).await?;
            }
            token.endpoints = endpoints(token.endpoints);
            let (profile, staged) = token.redeem(context).await?;
            (profile, Some(staged))
        }
        None => {
            let profile = Profile::read(&file)?;
            (Profile { endpoints: endpoints(profile.endpoints), ..profile }, None)
        }
    };
    // Fails if the profile is unusable.
    let far = enrollment::connect(context, &profile)?;
    let mirrors = if push { waiting_mirrors(&far).await? } else { Vec::new() };

    let heartbeat_ms = parse::milliseconds(heartbeat.unwrap_or(IDLE_HEARTBEAT_DEFAULT));
    let remote = Some(v1::Remote { heartbeat_ms, ..profile.to_remote(&name) });
    let request = v1::SetRemoteRequest { remote, replace, ..Default::default() };
    let response = client.call(request).await?;

    let mut lines = vec![format!("added remote {name}")];
    let mut failed = None;
    for mirror in &mirrors {
        let v1::Replication { source, scope, .. } = mirror;
        match start_push(client, &name, mirror).await {
            Ok(()) => lines.push(format!("{source} is pushed to {name}:{scope}")),
            Err(failure) => {
                lines.push(format!("{source} is NOT pushed: {}", failure.message));
                failed = Some(failure);
            }
        }
    }
    if let Some(failure) = failed {
        lines.iter().for_each(|line| context.output.note(line));
        return Err(failure
            .hint("remove the cause, and run the command again with --replace")
            .into());
    }
    if push && mirrors.is_empty() {
        context.output.note(&format!("{name} has no mirror that this client pushes to"));
    }

    // A leftover file is private, and commands ignore it.
    let _removed = staged.map(std::fs::remove_file);
    context.output.response(&response, &lines.join("\n"))
}

/// `None` leaves the file, and any failure to read it, to `Profile::read`.
fn read_token(file: &Path) -> Result<Option<Token>, CliError> {
    // That failure would print the name of the file.
    if !matches!(Token::find(&file.to_string_lossy()), Ok(None)) {
        let hint = "save it in a file, because other users can see the arguments of a command";
        return Err(CliError::usage("FILE is an enrollment token, not a file", hint));
    }
    std::fs::read_to_string(file).map_or(Ok(None), |text| Token::find(&text))
}

/// Keeps a token from being used up by a command that must fail.
async fn refuse_existing(client: &Client, name: &Name) -> Result<(), Failure> {
    if client.list_remotes().await?.iter().all(|remote| remote.name != name.as_str()) {
        return Ok(());
    }
    Err(Failure::new(Code::AlreadyExists, format!("there is a remote {name}"))
        .hint("--replace changes its key, or completes an interrupted command"))
}

/// The mirrors of another cluster that only the client `far` may push to.
async fn waiting_mirrors(far: &Client) -> Result<Vec<v1::Replication>, Failure> {
    let Some(Subject::Client { name, .. }) = subject_of(&far.profile().certificate_pem) else {
        return Ok(Vec::new());
    };
    let mut mirrors = far.call(v1::ListReplicationsRequest::default()).await?.replications;
    mirrors.retain(|mirror| mirror.is_mirror && mirror.pushed_by == name.as_str());
    Ok(mirrors)
}

async fn start_push(
    client: &Client,
    remote: &Name,
    mirror: &v1::Replication,
) -> Result<(), Failure> {
    let unless_exists = |created: Result<(), Failure>| match created {
        Err(failure) if failure.code == Code::AlreadyExists => Ok(()),
        created => created,
    };
    let source: Scope = mirror.source.parse()?;
    let target: Scope = mirror.scope.parse()?;
    match find_push(client, remote.as_str(), &target).await {
        Err(failure) if failure.code == Code::ReplicationNotFound => {}
        // It keeps its rate limit, and stays paused.
        found => return found.map(drop),
    }

    unless_exists(client.create_namespace(&source.namespace).await.map(drop))?;
    if let Some(collection) = source.collection() {
        unless_exists(client.create_collection(&collection).await.map(drop))?;
    }

    let replication = v1::StartReplicationRequest {
        remote: remote.to_string(),
        source: source.to_string(),
        scope: target.to_string(),
        mirror: true,
        keep_deleted: mirror.keep_deleted,
        without_files: mirror.without_files,
        ..Default::default()
    };
    let (remote, replication) = (remote.to_string(), Some(replication));
    client.call(v1::StartPushRequest { remote, replication, ..Default::default() }).await.map(drop)
}

async fn list(context: &Context, client: &Client) -> Result<(), CliError> {
    let listed = client.call(v1::ListRemotesRequest::default()).await?;
    let rows = listed.remotes.iter().map(|remote| {
        let state = if remote.is_suspended { "suspended" } else { "active" };
        let heartbeat = text::seconds(remote.heartbeat_ms);
        vec![remote.name.clone(), remote.endpoints.clone(), state.to_owned(), heartbeat]
    });
    let table = text::table(&["REMOTE", "ENDPOINTS", "STATE", "HEARTBEAT"], &[3], rows.collect());
    context.output.response(&listed, &table)
}
