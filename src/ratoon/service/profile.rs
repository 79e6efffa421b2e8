//! Profiles with an administrator's certificate. A user who can write to the data directory of a node
//! can make them.

use std::path::PathBuf;

use ratoon_client::Profile;
use ratoon_core::store::read;
use ratoon_model::storage::StateStorage;
use ratoon_model::types::{ClusterId, Code, Failure, Name, Node};
use ratoon_net::{CertificateAuthority, Identity, PrivateKey};
use ratoon_node::read_state;
use ratoon_storage::DataDir;

use super::failure::{of_net, of_storage};
use super::{InitOptions, endpoints, storage_options, unix_time};
use crate::config::Config;

/// A profile with a new certificate for the client `name`.
pub(super) fn issue(
    authority: &CertificateAuthority,
    cluster: ClusterId,
    endpoints: Vec<String>,
    name: &Name,
    key: &PrivateKey,
) -> Result<Profile, Failure> {
    let certificates = authority.issue_client(name, &key.public(), unix_time()).map_err(of_net)?;
    let server_name = cluster.server_name();
    let key_pem = key.pem();
    Ok(Profile { endpoints, server_name, key_pem, ..Profile::default() }
        .with_certificates(&certificates))
}

/// A profile created from the data of a node.
pub struct LocalProfile {
    /// Path of the profile.
    pub path: PathBuf,
    /// The name of the client.
    pub client: Name,
    /// A file that exists until the node has registered the client.
    pub pending: PathBuf,
}

/// Creates a profile of the administrator `admin-NODE` for the cluster of the node in `config.data`.
/// The node registers it, now or when it starts. An earlier profile of this administrator becomes
/// invalid. Fails if the profile exists.
pub fn create_profile(config: &Config, options: &InitOptions) -> Result<LocalProfile, Failure> {
    Profile::refuse_existing(&options.config_directory, &options.profile)?;
    super::migrate::require_migrated(&config.data)?;
    let identity = Identity::load(&config.data.join("identity")).map_err(of_net)?;
    let state = read_state(&config.data, &storage_options(config)).map_err(of_storage)?;
    let state = state.ok_or_else(|| {
        Failure::new(Code::NotReady, format!("{} has no state yet", config.data.display()))
            .hint("start the node and wait until it is ready, or use the data of another node")
    })?;
    let view = state.view();
    let (cluster, keyring) = read::cluster(&*view)?;
    let authority = CertificateAuthority::open(&keyring, &identity).map_err(of_net)?;
    let (own, others): (Vec<Node>, Vec<Node>) =
        read::nodes(&*view)?.into_iter().partition(|node| node.id == identity.node());
    let own = own.into_iter().flat_map(|node| endpoints(config, &node.addresses));
    let mut endpoints: Vec<String> = own.collect();
    endpoints.extend(others.into_iter().map(|node| node.addresses.api));
    let client = Name::of_local_administrator(identity.node());
    let key = PrivateKey::generate().map_err(of_net)?;
    let profile = issue(&authority, cluster, endpoints, &client, &key)?;
    let certificate = profile.certificate_pem.as_bytes();
    profile.stage_in(&options.config_directory, cluster)?;
    let pending = DataDir::leave_certificate(&config.data, client.as_str(), certificate)
        .map_err(of_storage)?;
    let published = Profile::publish_in(&options.config_directory, &options.profile, cluster);
    Ok(LocalProfile { path: published?, client, pending })
}
