//! Decides whether a machine without data joins a cluster or creates one, so that the same command
//! works for every start in Kubernetes or Compose.
//!
//! The machine polls all `bootstrap.peers` until one of these holds:
//!
//! - One of them is a node with the same bootstrap secret, and gives it a join token.
//! - It is the first of the list, and *all* others prove that they have no data either. It then
//!   creates the cluster.
//!
//! An unreachable peer never leads to a new cluster: it may have the data of an old one. For the same
//! reason, a machine that is not in the list does not join: the others would never ask it.

use std::path::Path;
use std::time::{Duration, Instant};

use futures::future::join_all;
use ratoon_client::{Client, ClientOptions, Profile};
use ratoon_frontend::ListenError;
use ratoon_model::proto::v1::RequestTokenRequest;
use ratoon_model::storage::Generations;
use ratoon_model::types::{Code, Failure, JoinToken};
use ratoon_net::{BootstrapSecret, Machine, PresentedCluster, certificate_pem, probe_cluster};
use slog::{Logger, info};
use tokio::net::TcpListener;

use super::failure::{of_listener, of_storage};
use super::{JOIN_TIMEOUT, open_data};
use crate::config::Config;

const PAUSE: Duration = Duration::from_millis(500);
/// The log repeats an unchanged reason for waiting after this time.
const REMINDER: Duration = Duration::from_secs(30);

#[derive(PartialEq, Debug)]
pub enum Place {
    Founder,
    Joiner(JoinToken),
}

/// A peer's response.
enum Peer {
    Empty,
    /// It is a node of some cluster.
    Node(PresentedCluster),
    Silent(String),
}

/// Waits until the machine can join or create a cluster. `config.data` must have no identity.
pub async fn find_place(config: &Config, logger: &Logger) -> Result<Place, Failure> {
    let secret = BootstrapSecret::read(Path::new(&config.bootstrap.secret_file))?;
    require_listed(config)?;
    require_empty(config)?;
    let address = config.listen.api;
    let own = &config.advertise.api;
    let listener = TcpListener::bind(address).await;
    let listener =
        listener.map_err(|cause| of_listener(ListenError { protocol: "grpc", address, cause }))?;
    let peers: Vec<&str> = config.bootstrap.peers().collect();
    tokio::select! {
        never = secret.announce_emptiness(listener, Machine::among(&peers, own)) => match never {},
        place = ask_until_placed(&secret, own, &peers, logger) => Ok(place),
    }
}

fn require_listed(config: &Config) -> Result<(), Failure> {
    let own = &config.advertise.api;
    if config.bootstrap.peers().any(|peer| peer == own) {
        return Ok(());
    }
    let message = format!("bootstrap.peers does not list this machine, {own}");
    Err(Failure::new(Code::InvalidArgument, message).hint(
        "add it on all machines; otherwise the listed ones would create a second cluster if they \
         lost their data",
    ))
}

/// Fails if the data directory has a state. A machine that has only lost its identity must neither
/// claim to be empty, nor have its node removed.
fn require_empty(config: &Config) -> Result<(), Failure> {
    let data = open_data(config)?;
    if data.current_generation().map_err(of_storage)?.is_none() || data.is_unfinished() {
        return Ok(());
    }
    let message = format!("{} has the state of a node, but no identity", config.data.display());
    Err(Failure::new(Code::Corrupt, message)
        .hint("if the other nodes run, delete the volume; the machine then joins as a new node"))
}

async fn ask_until_placed(
    secret: &BootstrapSecret,
    own: &str,
    peers: &[&str],
    logger: &Logger,
) -> Place {
    let mut logged: Option<(String, Instant)> = None;
    loop {
        let reason = match ask_all(secret, own, peers).await {
            Ok(place) => return place,
            Err(reason) => reason,
        };
        if logged.as_ref().is_none_or(|(last, at)| *last != reason || at.elapsed() > REMINDER) {
            info!(logger, "this machine has no data, and waits for its peers"; "reason" => &reason);
            logged = Some((reason, Instant::now()));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Polls all peers once. The error says why the machine can neither join nor create a cluster yet.
async fn ask_all(secret: &BootstrapSecret, own: &str, peers: &[&str]) -> Result<Place, String> {
    let others = peers.iter().filter(|peer| **peer != own);
    let answers =
        join_all(others.map(async |peer| (*peer, ask(secret, Machine::among(peers, peer)).await)))
            .await;
    let mut obstacles = Vec::new();
    for (peer, answer) in answers {
        match answer {
            Peer::Empty => {}
            Peer::Silent(problem) => obstacles.push(format!("{peer}: {problem}")),
            Peer::Node(cluster) => match request_token(secret, own, peer, cluster).await {
                Ok(token) => return Ok(Place::Joiner(token)),
                Err(failure) => obstacles.push(format!("{peer}: {}", failure.message)),
            },
        }
    }
    match (obstacles.is_empty(), peers[0] == own) {
        (true, true) => Ok(Place::Founder),
        (true, false) => Err(format!("{} has not founded the cluster yet", peers[0])),
        (false, _) => Err(obstacles.join("; ")),
    }
}

async fn ask(secret: &BootstrapSecret, peer: Machine<'_>) -> Peer {
    if let Ok(cluster) = probe_cluster(peer.address).await {
        return Peer::Node(cluster);
    }
    match secret.is_empty(peer).await {
        Ok(true) => Peer::Empty,
        Ok(false) => {
            Peer::Silent("it has another secret, advertised address or first peer".to_owned())
        }
        Err(error) => Peer::Silent(error.to_string()),
    }
}

async fn request_token(
    secret: &BootstrapSecret,
    own: &str,
    peer: &str,
    cluster: PresentedCluster,
) -> Result<JoinToken, Failure> {
    let profile = Profile {
        endpoints: vec![peer.to_owned()],
        server_name: cluster.server_name,
        ca_pem: certificate_pem(&cluster.ca_certificate_der),
        ..Profile::default()
    };
    let timeout = JOIN_TIMEOUT;
    let attempt_timeout = JOIN_TIMEOUT;
    let options = ClientOptions { timeout, attempt_timeout, ..ClientOptions::default() };
    let proof = secret.prove_request(&cluster.ca_certificate_der, own);
    let request = RequestTokenRequest { api_address: own.to_owned(), proof: proof.to_bytes() };
    let answer = Client::connect_with(&profile, options)?.call(request).await?;
    if !secret.prove_token(proof, &answer.token).matches(&answer.proof) {
        return Err(Failure::new(Code::WrongCluster, "it does not have the bootstrap secret"));
    }
    Ok(JoinToken { endpoints: profile.endpoints, ..answer.token.parse()? })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Asks as the machine `own` of three. The others are empty, except the `silent` one.
    async fn place_of(own: usize, silent: Option<usize>) -> Result<Place, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "s".repeat(32)).unwrap();
        let secret = BootstrapSecret::read(file.path()).unwrap();
        let listeners = join_all([(); 3].map(|()| TcpListener::bind("127.0.0.1:0"))).await;
        let listeners: Vec<TcpListener> = listeners.into_iter().map(Result::unwrap).collect();
        let addresses: Vec<String> =
            listeners.iter().map(|listener| listener.local_addr().unwrap().to_string()).collect();
        let peers: Vec<&str> = addresses.iter().map(String::as_str).collect();
        let running = listeners.into_iter().enumerate().filter(|(at, _)| Some(*at) != silent);
        let running = running.map(|(at, listener)| {
            secret.announce_emptiness(listener, Machine::among(&peers, peers[at]))
        });
        tokio::select! {
            _never = join_all(running) => unreachable!(),
            place = ask_all(&secret, peers[own], &peers) => place,
        }
    }

    #[tokio::test]
    async fn only_the_first_machine_founds_and_only_if_all_others_are_empty() {
        assert_eq!(place_of(0, None).await, Ok(Place::Founder));
        assert!(place_of(1, None).await.unwrap_err().ends_with("has not founded the cluster yet"));
        assert!(place_of(0, Some(2)).await.is_err());
    }
}
