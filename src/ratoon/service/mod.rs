//! Builds one node and starts its listeners: `init` and `start`.
//!
//! Connects config, identity, node, API and HTTP.

mod allocators;
mod bootstrap;
mod failure;
mod migrate;
mod others;
mod owner;
mod profile;
mod recover;
mod replace;
mod restore;
mod revocations;
mod succession;
#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{OptionFuture, pending};
use ratoon_model::limits::{MIB, SCRUB_RANGE_BYTES};
use slog::{Discard, Logger, info, o, warn};
use tokio_util::sync::CancellationToken;

pub use self::bootstrap::{Place, find_place};
use self::failure::{of_listener, of_net, of_node, of_storage};
pub use self::migrate::{migrate, require_supported};
pub use self::owner::require_owner;
pub use self::profile::{LocalProfile, create_profile};
pub use self::recover::{Findings, LaterBackup, Recovery, complete_recovery, undo_recovery};
pub use self::replace::{Replaced, replace};
pub use self::restore::{BackupReader, FirstBackup, Losses};
pub use self::revocations::KeptRevocations;
pub use self::succession::{Succession, administrators, adopt_profile, lost_time};
use ratoon_api::fault::{self, Point};
use ratoon_client::{Client, ClientOptions, Profile};
use ratoon_core::host::{FileOptions, JobOptions, PackSizes, ReplicationOptions, ScrubOptions};
use ratoon_core::replica::{Method, RangeOptions};
use ratoon_core::store::{Genesis, StepSizes};
use ratoon_frontend::{Endpoint, Listeners};
use ratoon_model::codec::keys::decode_join_register;
use ratoon_model::proto::v1;
use ratoon_model::storage::Generations;
use ratoon_model::types::{
    Addresses, ClusterId, Code, Digest, Failure, JoinToken, Node as EnrolledNode, NodeId,
    RegisteredClient, Release, Retry, UnixTime,
};
use ratoon_net::{
    CertificateAuthority, CertificateFiles, Identity, NetError, PrivateKey, advertised, api_tls,
    encryption_key, probe_ca,
};
use ratoon_node::{
    ChannelRuntimes, Handle, Node, NodeError, Options, RaftOptions, SnapshotOptions, create_first,
    create_joiner,
};
use ratoon_raft::Halt;
use ratoon_storage::DataDir;

use crate::config::{Config, FILE_NAME, SnapshotMethod, SnapshotMode};

/// A client's request fails if the Raft log makes no progress for this time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// A snapshot receiver that is silent for this long gets another offer.
const LEASE: Duration = Duration::from_secs(30);
/// Timeout of the join request to one endpoint of a join token. After a timeout the join fails,
/// because the request may have consumed the token. A node without a leader responds with
/// `Unavailable`, and the next endpoint is tried. The timeout must leave enough time for this
/// response.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
/// A Raft log larger than this multiple of its soft budget is compacted even if live followers
/// still need it.
const LOG_HARD_FACTOR: u64 = 4;
/// Recommended limit of open files, enough for a state of 1 TiB.
const OPEN_FILES_ADVISED: u64 = 16_384;

/// Where `init` writes the client's profile.
#[derive(Clone, Debug)]
pub struct InitOptions {
    pub profile: String,
    /// The directory that contains `profiles/`.
    pub config_directory: PathBuf,
}

#[derive(Clone, Debug)]
pub struct Initialized {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// Whether the node was just created; false if the directory contained it before.
    pub is_new: bool,
    /// The profile with an administrator's certificate.
    pub profile_path: PathBuf,
    /// False if the node existed before, and its profile was moved away or lost.
    pub has_profile: bool,
    /// The endpoints in the profile.
    pub endpoints: Vec<String>,
}

/// Creates a cluster of one node in `config.data`, and a profile for it. What exists already stays
/// as it is, because start scripts repeat `init`. Fails if the profile belongs to another cluster.
pub async fn init(config: &Config, options: &InitOptions) -> Result<Initialized, Failure> {
    if config.data.join("identity").exists() {
        return init_again(config, options);
    }
    let empty = async |data: &DataDir, genesis: &Genesis| {
        create_first(data, &storage_options(config), genesis, &Logger::root(Discard, o!()))
            .map_err(of_node)
    };
    create_cluster(config, options, empty).await
}

/// Creates a single-node cluster and its profile. `fill` creates the state and the Raft log.
async fn create_cluster(
    config: &Config,
    options: &InitOptions,
    fill: impl AsyncFnOnce(&DataDir, &Genesis) -> Result<(), Failure>,
) -> Result<Initialized, Failure> {
    // Check this before creating anything: without a profile nobody could use the cluster.
    Profile::refuse_existing(&options.config_directory, &options.profile)?;
    let feature_level = config.bootstrap.first_level()?;
    let data = begin_first_node(config)?;

    let cluster = ClusterId(rand::random());
    let identity = Identity::first(cluster).map_err(of_net)?;
    let node = identity.node();
    let authority = CertificateAuthority::create(&identity).map_err(of_net)?;

    let addresses = advertised(config.addresses(), &[], None);
    let endpoints = endpoints(config, &addresses);
    let key = PrivateKey::generate().map_err(of_net)?;
    let client = RegisteredClient::first(key.public().hash());
    let profile = profile::issue(&authority, cluster, endpoints, &client.name, &key)?;

    let genesis = Genesis {
        cluster,
        node: EnrolledNode { id: node, addresses, learner: false, lacks_packs: false, priority: 0 },
        keyring: authority.keyring().clone(),
        created_at: unix_time(),
        client,
        feature_level,
    };

    // Write the profile first, so that there is never a cluster without a usable key.
    profile.stage_in(&options.config_directory, cluster)?;
    save_settings(&data, config)?;
    fill(&data, &genesis).await?;
    data.end_init().map_err(of_storage)?;
    // Write the identity last: it marks the directory as a node's.
    identity.create(&data.identity()).map_err(of_net)?;

    // Publish the profile last, so that no command finds a profile of a cluster that does not
    // exist.
    let profile_path = Profile::publish_in(&options.config_directory, &options.profile, cluster)?;
    let endpoints = profile.endpoints;
    Ok(Initialized { cluster, node, is_new: true, profile_path, has_profile: true, endpoints })
}

/// Locks a directory without a node, and deletes what an interrupted attempt has left.
fn begin_first_node(config: &Config) -> Result<Arc<DataDir>, Failure> {
    let data = open_data(config)?;
    let shown = config.data.display();
    let is_used = data.raft().exists() || data.current_generation().map_err(of_storage)?.is_some();
    if is_used && !data.is_unfinished() {
        let message = format!("{shown} contains files of a node, but not its identity");
        return Err(Failure::new(Code::AlreadyExists, message).hint(
            "if a join was interrupted, empty it and try again; if the node has lost its \
             `identity` directory, restore that from a backup",
        ));
    }
    data.begin_init().map_err(of_storage)?;
    Ok(data)
}

/// Where clients on this machine reach its node. An auto-detected address may change, unlike the
/// loopback address.
fn endpoints(config: &Config, addresses: &Addresses) -> Vec<String> {
    let mut endpoints = vec![addresses.api.clone()];
    let listen = config.listen.api;
    if config.advertise.api.is_empty() && listen.ip().is_unspecified() {
        endpoints.insert(0, SocketAddr::from((Ipv4Addr::LOCALHOST, listen.port())).to_string());
        endpoints.dedup();
    }
    endpoints
}

/// `init` of a directory that contains a node: only completes an interrupted `init`.
///
/// It never replaces a missing profile. Operators move the profile to another account, and a new
/// one would add an administrator, or revoke the key of one.
fn init_again(config: &Config, options: &InitOptions) -> Result<Initialized, Failure> {
    let identity = Identity::load(&config.data.join("identity")).map_err(of_net)?;
    let cluster = identity.cluster();
    let InitOptions { profile, config_directory } = options;

    let endpoints = match Profile::load_from(config_directory, profile) {
        Ok(known) if known.server_name == cluster.server_name() => Some(known.endpoints),
        _ if Profile::is_staged_in(config_directory, cluster) => {
            // An `init` was interrupted, or is still running: then this fails.
            let _data = open_data(config)?;
            Profile::publish_in(config_directory, profile, cluster)?;
            Some(Profile::load_from(config_directory, profile)?.endpoints)
        }
        _ => {
            // The profile may be that of another cluster.
            Profile::refuse_existing(config_directory, profile)?;
            None
        }
    };

    Ok(Initialized {
        cluster,
        node: identity.node(),
        is_new: false,
        profile_path: Profile::path_in(config_directory, profile)?,
        has_profile: endpoints.is_some(),
        endpoints: endpoints.unwrap_or_default(),
    })
}

/// Enrolls this machine with a join token, unless it is already enrolled; returns the node's id.
pub async fn join(config: &Config, token: &JoinToken) -> Result<NodeId, Failure> {
    let data = if config.data.join("identity").exists() {
        // The node may be running, and hold the lock.
        require_owner(&config.data)?;
        Arc::new(DataDir::unlocked(&config.data))
    } else {
        open_data(config)?
    };

    if data.identity().exists() {
        let identity = Identity::load(&data.identity()).map_err(of_net)?;
        if identity.cluster() != token.cluster {
            let message = format!(
                "{} contains a node of cluster {}, but the token is for cluster {}",
                config.data.display(),
                identity.cluster(),
                token.cluster
            );
            return Err(Failure::new(Code::WrongCluster, message)
                .hint("name another data directory, or use a token of that cluster"));
        }
        data.remove_join_key().map_err(of_storage)?;
        return Ok(identity.node());
    }

    // Do this before redeeming the token: an unusable directory must not consume the token.
    create_joiner(&data, &storage_options(config), &Logger::root(Discard, o!()))
        .map_err(of_node)?;
    save_settings(&data, config)?;

    let key = join_key(&data, token)?;
    let answer = ask_to_join(config, token, &key).await?;
    fault::point(Point::JoinAdmitted);

    let keys = decode_join_register(&answer.register)?;
    let chain = answer.certificates_der.iter().map(|der| der.to_vec()).collect();
    let identity = Identity::new(chain, key).map_err(of_net)?;
    if identity.cluster() != token.cluster || identity.node() != NodeId(answer.node_id) {
        return Err(Failure::new(Code::WrongCluster, "the answer came from another cluster"));
    }

    let seeds: Vec<EnrolledNode> = answer
        .nodes
        .into_iter()
        .filter(|node| node.id != answer.node_id)
        .filter_map(|node| {
            let addresses = node.addresses?;
            Some(EnrolledNode {
                id: NodeId(node.id),
                addresses,
                learner: false,
                lacks_packs: false,
                priority: 0,
            })
        })
        .collect();
    data.save_seeds(&seeds, &keys).map_err(of_storage)?;

    // A sponsor that cannot read its state reports 0.
    let level = answer.feature_level.max(Release::THIS.levels.lowest);
    data.raise_feature_level(level).map_err(of_storage)?;

    // Write the identity last: it marks the directory as a node's.
    identity.create(&data.identity()).map_err(of_net)?;
    data.remove_join_key().map_err(of_storage)?;
    Ok(identity.node())
}

/// The key of the joining node. It is on disk before the first request, because the cluster accepts
/// a retry with a used join token only for the same key.
fn join_key(data: &DataDir, token: &JoinToken) -> Result<PrivateKey, Failure> {
    let token = Digest::of(&token.secret).0;
    if let Some(der) = data.load_join_key(&token).map_err(of_storage)? {
        return PrivateKey::from_der(&der).map_err(of_net);
    }
    let key = PrivateKey::generate().map_err(of_net)?;
    data.save_join_key(&token, key.der()).map_err(of_storage)?;
    Ok(key)
}

/// Tries the join token's endpoints until one admits or rejects the node.
async fn ask_to_join(
    config: &Config,
    token: &JoinToken,
    key: &PrivateKey,
) -> Result<v1::JoinResponse, Failure> {
    let mut last = Failure::new(Code::Unavailable, "the token names no endpoint");
    for endpoint in &token.endpoints {
        let probed = match probe_ca(endpoint, token.cluster, token.ca_fingerprint).await {
            Ok(probed) => probed,
            Err(error) => {
                let hint = match &error {
                    NetError::FingerprintMismatch { .. } => {
                        "another cluster answers at that address, or `ratoon cluster ca rotate` has revoked \
                         the token; create a new one"
                            .to_owned()
                    }
                    _ => format!(
                        "check that the node is running and reachable from here at TCP {endpoint}"
                    ),
                };
                last = of_net(error).hint(hint);
                continue;
            }
        };

        let profile = Profile {
            endpoints: vec![endpoint.clone()],
            server_name: token.cluster.server_name(),
            ca_pem: ratoon_net::certificate_pem(&probed.ca_certificate_der),
            ..Profile::default()
        };
        let request = v1::JoinRequest {
            secret: Bytes::copy_from_slice(&token.secret),
            cluster_id: token.cluster.to_string(),
            addresses: Some(advertised(config.addresses(), &[probed.address], None)),
            certificate_request: key.request().map_err(of_net)?.into(),
            encryption_key: encryption_key(key).map_err(of_net)?.into(),
            supported_levels: Some(Release::THIS.levels),
        };
        let options = ClientOptions {
            timeout: JOIN_TIMEOUT,
            attempt_timeout: JOIN_TIMEOUT,
            ..ClientOptions::default()
        };

        match Client::connect_with(&profile, options)?.join(request).await {
            Ok(answer) => return Ok(answer),
            Err(failure) if failure.retry != Retry::Never => last = failure,
            Err(failure) => return Err(failure),
        }
    }

    Err(last)
}

/// Why a node has stopped without a failure.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ended {
    Stopped,
    /// Its Raft log was rewritten, or needs a refill, and the next process continues with that. This
    /// process must not run a node again.
    MustRestart,
}

/// Runs the node in `config.data` until `shutdown`, or until it cannot continue. `peers`: more
/// addresses where nodes of the cluster may be. A node that has a state ignores `backup`.
pub async fn start(
    config: Config,
    peers: Vec<String>,
    backup: Option<FirstBackup>,
    logger: Logger,
    shutdown: CancellationToken,
) -> Result<Ended, Failure> {
    let data = open_data(&config)?;
    if !data.identity().exists() && !has_state(&data) {
        let message = format!("{} contains no node", config.data.display());
        return Err(Failure::new(Code::InvalidArgument, message).hint(
            "create a cluster with `ratoon init`, or join one with `ratoon start --join-file FILE`",
        ));
    }

    let identity = Identity::load(&data.identity()).map_err(of_net)?;
    let logger = logger.new(o!("node" => identity.node().0));
    if let Some(path) = Identity::exposed_file(&data.identity()) {
        warn!(logger, "other users of this machine can read a secret of the cluster: remove their \
             access with `chmod o=`"; "path" => %path.display());
    }
    info!(logger, "starting"; "version" => env!("CARGO_PKG_VERSION"),
        "cluster" => %identity.cluster(), "data" => %config.data.display());

    let open_files_max = ratoon_storage::raise_open_files_max();
    if open_files_max < OPEN_FILES_ADVISED {
        warn!(logger, "a large state needs more open files than this process may have: raise the \
             hard limit (`ulimit -Hn`, or LimitNOFILE of systemd)";
            "limit" => open_files_max, "advised" => OPEN_FILES_ADVISED);
    }

    let backup = backup.filter(|_| restore::lacks_state(&data));
    let mut options = Options { peers, ..node_options(&config, &data)? };
    options.jobs.ranges.has_backup = backup.is_some();
    if options.memory.is_tight() {
        allocators::return_freed_memory();
    }

    let runtimes = ChannelRuntimes::start()?;
    let result = match Node::start(options, data.clone(), identity, &runtimes, logger.clone()).await
    {
        Ok(node) => {
            let pull = backup.as_ref().map(|it| it.pull(node.handle().host(), &config, &data));
            serve(node, OptionFuture::from(pull).map(drop), &config, &logger, shutdown).await
        }
        Err(error) => Err(of_node(error)),
    };
    runtimes.stop();
    result
}

fn has_state(data: &DataDir) -> bool {
    !data.is_unfinished() && data.generations().is_ok_and(|found| !found.is_empty())
}

/// Serves the node's listeners until `shutdown`, or until the node fails. `beside` runs
/// concurrently until it completes, or until the node stops.
async fn serve(
    mut node: Node,
    beside: impl Future<Output = ()>,
    config: &Config,
    logger: &Logger,
    shutdown: CancellationToken,
) -> Result<Ended, Failure> {
    let listeners = CancellationToken::new();
    let options = frontend_options(config, &node.handle(), logger)?;
    let serving = ratoon_frontend::serve(options, node.handle(), logger.clone(), listeners.clone());
    let Listeners { grpc, http, task } = serving.await.map_err(of_listener)?;
    info!(logger, "serving"; "api" => %grpc, "http" => %http);

    let failed = tokio::select! {
        failed = shutdown.run_until_cancelled(node.failed()) => failed,
        never = beside.then(|()| pending()) => never,
    };

    if failed.is_none() {
        node.announce_stop().await;
    }
    listeners.cancel();

    match failed {
        Some(NodeError::MustRestart) => {
            node.save_lost_files().await.map(|()| Ended::MustRestart).map_err(of_node)
        }
        Some(
            error @ (NodeError::Storage(_)
            | NodeError::Kv(_)
            | NodeError::State(_)
            | NodeError::Halt(Halt::Log(_))),
        ) => {
            // The cause may be a deleted directory.
            if let Err(unsaved) = node.save_lost_files().await {
                warn!(logger, "lost files may remain"; "error" => %unsaved);
            }
            Err(of_node(error))
        }
        // After a failure, exit without a graceful shutdown, which could write more to the disk.
        Some(error) => Err(of_node(error)),
        None => {
            if let Err(error) = task.await {
                info!(logger, "the listeners failed during shutdown"; "error" => %error);
            }
            node.stop().await.map(|()| Ended::Stopped).map_err(of_node)
        }
    }
}

fn frontend_options(
    config: &Config,
    handle: &Handle,
    logger: &Logger,
) -> Result<ratoon_frontend::Options, Failure> {
    let Config { listen, http, s3, .. } = config;
    let issuer = handle.clone();
    // There is no certificate only for a node that was removed, and that is about to stop.
    let grpc_tls = api_tls(move || issuer.api_certificate().ok()).map_err(of_net)?;

    let tls = |section: &str, chain: &str, key: &str, protocols: &[&[u8]]| {
        let Some(files) = CertificateFiles::of(chain, key) else { return Ok(None) };
        let certificate = files.load(logger.clone()).map_err(|problem| {
            Failure::new(Code::LocalFault, format!("cannot serve HTTPS: {problem}"))
                .hint(format!("check the section [{section}] of ratoon.toml"))
        })?;
        handle.watch_certificate(certificate.clone());
        Ok::<_, Failure>(Some(certificate.server_tls(protocols)))
    };
    let http_tls = tls("http", &http.certificate_file, &http.key_file, &[b"h2", b"http/1.1"])?;

    // The setting is an address, or empty.
    let s3 = match s3.listen.parse() {
        Ok(address) => {
            Some(Endpoint { address, tls: tls("s3", &s3.certificate_file, &s3.key_file, &[])? })
        }
        Err(_) => None,
    };

    Ok(ratoon_frontend::Options {
        grpc: Endpoint { address: listen.api, tls: Some(grpc_tls) },
        http: Endpoint { address: listen.http, tls: http_tls },
        s3,
        is_behind_tls_proxy: http.behind_tls_proxy,
        idle_timeout: Duration::from_millis(listen.idle_ms),
        cors_origins: http.origins().map(str::to_owned).collect(),
        memory: config.memory_plan(),
    })
}

fn node_options(config: &Config, data: &DataDir) -> Result<Options, Failure> {
    let (seeds, seed_keys) = match data.load_seeds() {
        // A node with a state writes the file again.
        Err(_) if data.current_generation().is_ok_and(|it| it.is_some()) => Default::default(),
        loaded => loaded.map_err(of_storage)?,
    };

    let raft = &config.raft;
    Ok(Options {
        data: config.data.clone(),
        listen_raft: config.listen.raft,
        listen_bulk: config.listen.bulk,
        addresses: config.addresses(),
        seeds,
        seed_keys: Arc::new(seed_keys),
        peers: Vec::new(),
        bootstrap_secret_file: Some(&config.bootstrap.secret_file)
            .filter(|path| !path.is_empty())
            .map(PathBuf::from),
        raft: RaftOptions {
            tick: Duration::from_millis(raft.tick_ms),
            election_ticks: raft.election_ticks as usize,
            heartbeat_ticks: raft.heartbeat_ticks as usize,
            request_timeout: REQUEST_TIMEOUT,
            lease: LEASE,
            pin_age_max: Duration::from_millis(raft.pin_ms_max),
            pin_bytes_max: raft.pinned_log_bytes_max,
            log_bytes_soft: raft.log_bytes_kept,
            log_bytes_hard: raft.log_bytes_kept.saturating_mul(LOG_HARD_FACTOR),
            flush_bytes: config.storage.flush_log_bytes,
            promote: config.membership.promote,
        },
        storage: storage_options(config),
        cache_bytes: config.files.cache_bytes,
        jobs: JobOptions {
            collect: StepSizes::default(),
            files: FileOptions {
                upload_ttl: Duration::from_millis(config.files.upload_ms),
                grace: Duration::from_millis(config.files.grace_ms),
                packs: PackSizes::default(),
            },
            replications: ReplicationOptions::default(),
            ranges: RangeOptions {
                method: match config.snapshot.method {
                    SnapshotMethod::Auto => None,
                    SnapshotMethod::Files => Some(Method::Files),
                    SnapshotMethod::Ranges => Some(Method::Ranges),
                },
                ..RangeOptions::default()
            },
            scrub: ScrubOptions {
                every: Duration::from_millis(config.scrub.every_ms),
                bytes_per_second: config.scrub.bytes_per_second_max,
                range_bytes: SCRUB_RANGE_BYTES,
            },
            condition_delay_max: Duration::from_millis(config.health.delay_ms_max),
        },
        catch_up_wait: Duration::from_millis(raft.catch_up_ms),
        slow_request: (config.log.slow_request_ms > 0)
            .then(|| Duration::from_millis(config.log.slow_request_ms)),
        memory: config.memory_plan(),
        http_url: format!(
            "{}://{}",
            if config.http.certificate_file.is_empty() { "http" } else { "https" },
            config.listen.http
        ),
        snapshots: SnapshotOptions {
            embedded: config.snapshot.mode == SnapshotMode::Embedded,
            chunk_bytes: config.snapshot.chunk_bytes,
            keep: config.snapshot.keep,
            streams: config.snapshot.streams,
            bytes_per_second: config.bulk.bytes_per_second_max,
            pin_age_max: Duration::from_millis(raft.pin_ms_max),
            disk_reserve_bytes: config.storage.disk_reserve_bytes,
        },
    })
}

fn storage_options(config: &Config) -> ratoon_storage::Options {
    let plan = config.memory_plan();
    ratoon_storage::Options {
        memtable_bytes: plan.memtable_bytes,
        block_cache_bytes: plan.block_cache_bytes,
        log_segment_bytes: (plan.memtable_bytes / 8).clamp(MIB, 16 * MIB),
        ..ratoon_storage::Options::default()
    }
}

fn open_data(config: &Config) -> Result<Arc<DataDir>, Failure> {
    require_owner(&config.data)?;
    migrate::require_migrated(&config.data)?;
    DataDir::open(&config.data).map(Arc::new).map_err(of_storage)
}

/// Saves the current settings to the file, so that the next start needs no flags.
fn save_settings(data: &DataDir, config: &Config) -> Result<(), Failure> {
    data.save_settings(FILE_NAME, &config.render_toml()).map_err(of_storage)
}

fn unix_time() -> UnixTime {
    UnixTime::ZERO + SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}
