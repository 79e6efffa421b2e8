//! `dev`: a cluster on this machine, from one command until Ctrl-C.
//!
//! It is the cluster of the chaos tests: the nodes are child processes that run `ratoon start`, and reach each
//! other through proxies in this process. The nodes know nothing of faults. Steps arrive at the gateway instead,
//! which also serves the console.
//!
//! ```text
//! `ratoon dev cut 4` ─┐               ┌─► session ──► processes and proxies
//! the console ────────┴──► gateway ───┴─► the HTTP API of a node that runs
//! ```

mod directory;
mod gateway;
mod manual;
mod remote;
mod session;

use std::path::Path;
use std::sync::Arc;

use ratoon_api::parse::milliseconds;
use ratoon_cli::console;
use ratoon_cli::context::Context;
use ratoon_cli::end::signal_with_grace;
use ratoon_cli::failure::{CliError, EXIT_SIGNAL};
use ratoon_cli::node_commands::{DevArguments, DevVerb};
use ratoon_client::{Client, Profile};
use ratoon_harness::{ClusterOptions, Launcher};
use ratoon_model::limits::ACCESS_TOKEN_TTL_MAX;
use ratoon_model::proto::v1::CreateAccessTokenRequest;
use ratoon_model::types::{Code, Failure, Name};
use ratoon_runner::{ChaosCluster, Timeline};
use serde_json::json;

use self::directory::{Credentials, Directory, ProfileLink};
use self::gateway::{Gateway, is_valid, list_tokens};
use self::session::{DevNode, Session};
use super::chaos::{TIDYING_MAX, could_not_run, own_program};
use super::init::quoted;

const FIRST_COLLECTION: &str = "default/demo";
/// Settings that the user cannot set, because the proxies listen at these addresses.
const RESERVED_SETTINGS: [&str; 2] = ["advertise.raft", "advertise.bulk"];

pub async fn run(context: &Context, arguments: DevArguments) -> Result<(), CliError> {
    match arguments.verb {
        Some(DevVerb::Step(step)) => return remote::step(context, step).await,
        Some(DevVerb::Check { report }) => return remote::check(context, report.as_deref()).await,
        Some(DevVerb::Chaos(arguments)) => return super::chaos::run(context, arguments).await,
        None => {}
    }
    if arguments.manual {
        return manual::run(context).await;
    }

    let signal = signal_with_grace(TIDYING_MAX);
    if let Some((key, _)) =
        arguments.settings.iter().find(|(key, _)| RESERVED_SETTINGS.contains(&&**key))
    {
        return Err(CliError::usage(
            format!("`ratoon dev` sets {key} itself"),
            "omit that setting",
        ));
    }
    if let Some(data) = &arguments.data {
        crate::service::require_owner(data)?;
        crate::service::require_supported(&directory::data_of(data, 1))?;
    }

    // It is dropped last, so a temporary one is deleted after the nodes have exited.
    let directory = Directory::open(arguments.data.as_deref())?;
    let count = directory.node_count(arguments.nodes)?;

    tokio::select! {
        failed = serve(context, &directory, count, arguments.settings) => failed,
        () = end_of_stdin(), if arguments.until_eof => Ok(()),
        // SIGTERM is how a service is stopped. Ctrl-C must also abort a shell loop that runs the
        // command.
        Ok(code) = signal => {
            let is_sigterm = code == EXIT_SIGNAL + libc::SIGTERM as u8;
            if is_sigterm { Ok(()) } else { Err(CliError::silent(code)) }
        },
    }
}

async fn end_of_stdin() {
    // An error also means that no more input will come.
    let _ended =
        tokio::task::spawn_blocking(|| std::io::copy(&mut std::io::stdin(), &mut std::io::sink()))
            .await;
}

/// Starts the cluster and its gateway, and serves requests. Returns only if the cluster cannot run.
async fn serve(
    context: &Context,
    directory: &Directory,
    count: usize,
    settings: Vec<(String, String)>,
) -> Result<(), CliError> {
    let mut cluster = start_cluster(directory, count, settings.clone()).await?;
    let output = context.output;
    cluster.timeline = Arc::new(Timeline::new(Box::new(move |line| output.note(line))));
    let mut credentials = prepare(cluster.client(), directory.saved_credentials()).await?;
    let (gateway, requests) = Gateway::open(&credentials, cluster.client().clone()).await?;
    credentials.gateway = Some(gateway.address);
    directory.save_credentials(&credentials)?;

    let session = Session::new(&mut cluster, &settings);
    let nodes = session.nodes().await?;
    gateway.publish(nodes.clone());
    // Without a home directory there is no profile `dev`, and the cluster's own directory is printed instead.
    let own_directory = context.config_directory().ok();
    let link = own_directory
        .as_ref()
        .and_then(|own| ProfileLink::create(own, &directory.config_directory()));
    let selection = selection(directory, own_directory.as_deref(), link.as_ref());
    announce(context, directory, (&credentials, &gateway), &nodes, &selection)?;
    Err(session.serve(&gateway, requests).await)
}

async fn start_cluster(
    directory: &Directory,
    nodes: usize,
    settings: Vec<(String, String)>,
) -> Result<ChaosCluster, CliError> {
    let launcher = Launcher {
        config_directory: directory.config_directory(),
        profile_name: "default",
        ..Launcher::new(own_program()?, directory.root())
    };
    let options = ClusterOptions {
        set_up: Box::new(move |node, ports| Ok(directory::set_up(node, &settings, ports)?)),
        ..ClusterOptions::default()
    };

    let silent = Arc::new(Timeline::new(Box::new(|_| {})));
    let started = ChaosCluster::start(launcher, options, nodes, rand::random(), silent).await;
    let mut cluster = started.map_err(could_not_run)?;
    cluster.is_shared_with_user = true;
    Ok(cluster)
}

/// Prints how to connect.
fn announce(
    context: &Context,
    directory: &Directory,
    (credentials, gateway): (&Credentials, &Gateway),
    nodes: &[DevNode],
    selection: &str,
) -> Result<(), CliError> {
    let DevNode { url, s3_url, .. } = &nodes[0];
    let token = &credentials.token;
    let secret = &credentials.s3_secret;
    let gateway_url = format!("http://{}", gateway.address);
    let console = match &credentials.console_token {
        Some(token) => console::link(&gateway_url, token),
        None => format!("{gateway_url}/console/"),
    };

    let document = json!({
        "url": url,
        "console": console,
        "token": token,
        "config_dir": directory.config_directory(),
        "s3": {"url": s3_url, "access_key_id": "admin", "secret_access_key": secret},
        "nodes": nodes,
    });

    let lines = nodes.iter().map(|DevNode { state, url, log, .. }| {
        format!("  node {}  {url}  pid {}  {}\n", state.id, state.pid.unwrap_or(0), log.display())
    });
    let end = if directory.is_temporary() { "stops it, and deletes its data" } else { "stops it" };
    let text = format!(
        "the cluster is ready; Ctrl-C {end}\n\n{}\n\
         in a browser:\n\n  {console}\n\n\
         in another terminal:\n\n{selection}  ratoon put demo alice '{{\"age\": 33}}'\n  \
         python -c 'import ratoon; print(ratoon.connect()[\"demo\"][\"alice\"])'\n  \
         curl -X PUT -H 'Authorization: Bearer {token}' {url}/v1/records/{FIRST_COLLECTION}/bob -d '{{\"age\": 7}}'\n  \
         ratoon dev --help    # add nodes, kill them, cut their links\n\n\
         for S3 clients:\n\n  \
         export AWS_ENDPOINT_URL={s3_url} AWS_DEFAULT_REGION=us-east-1 AWS_ACCESS_KEY_ID=admin \
         AWS_SECRET_ACCESS_KEY={secret}\n",
        lines.collect::<String>(),
    );

    context.output.result(document, &text)
}

/// The shell line that points commands at this cluster, unless they use it by default.
fn selection(
    directory: &Directory,
    own_directory: Option<&Path>,
    link: Option<&ProfileLink>,
) -> String {
    let default = own_directory.and_then(|own| Profile::locate(own, "default").ok());
    match link {
        Some(link) if Some(link.path()) == default.as_deref() => String::new(),
        Some(_) => format!("  export RATOON_PROFILE={}\n", Profile::DEV),
        None => {
            let directory = directory.config_directory().display().to_string();
            format!("  export RATOON_CONFIG_DIR={}\n", quoted(&directory))
        }
    }
}

/// Creates the first collection and the credentials, unless an earlier run has.
async fn prepare(client: &Client, saved: Option<Credentials>) -> Result<Credentials, CliError> {
    if saved.is_none() {
        match client.create_collection(&FIRST_COLLECTION.parse()?).await {
            // An interrupted first run has created it.
            Ok(_) | Err(Failure { code: Code::AlreadyExists, .. }) => {}
            Err(failure) => return Err(failure.into()),
        }
    }
    let admin = Name::parse("client", "admin")?;
    let listed = list_tokens(client).await?;
    let mut credentials = match saved {
        Some(saved) if is_valid(&saved.token, &listed) => saved,
        _ => {
            let ttl = ACCESS_TOKEN_TTL_MAX;
            let created = client.create_access_token(&admin, ttl).await?;
            Credentials {
                token: created.token,
                s3_secret: client.create_s3_key(&admin).await?.secret_access_key,
                console_token: None,
                gateway: None,
            }
        }
    };
    if !credentials.console_token.as_ref().is_some_and(|token| is_valid(token, &listed)) {
        credentials.console_token = Some(create_console_token(client).await?);
    }
    Ok(credentials)
}

async fn create_console_token(client: &Client) -> Result<String, CliError> {
    let request = CreateAccessTokenRequest {
        client: String::new(),
        ttl_ms: milliseconds(ACCESS_TOKEN_TTL_MAX),
        grants: console::READ_ONLY.map(String::from).into(),
    };
    Ok(client.call(request).await?.token)
}
