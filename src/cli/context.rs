//! Creates clients and output from the global flags.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once, OnceLock};
use std::time::{Duration, Instant};

use futures::future::join_all;
use ratoon_api::limits::API_LONG_REQUEST_TIMEOUT;
use ratoon_api::types::{Code, Consistency, Failure, NodeId};
use ratoon_client::{Client, ClientOptions, Profile};
use tokio_util::sync::CancellationToken;

use super::address::Address;
use super::clusters::Remotes;
use super::failure::CliError;
use super::global_flags::GlobalFlags;
use super::node_commands::{self, NodeCommand, Runner};
use super::output::Output;
use super::text;
use super::waiting::Waiting;

/// Default timeout of each call in a long series, such as an import.
const PATIENCE: Duration = Duration::from_secs(300);
/// Default time after which a command fails if the cluster is down. A node may just be starting.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for asking an endpoint which node it is.
const ENDPOINT_ANSWERS_IN: Duration = Duration::from_secs(2);
/// Default timeout of a call that reads the whole state. An unresponsive node is detected much earlier.
const LONG_CALL: Duration = API_LONG_REQUEST_TIMEOUT;

/// A connected node confirms at least this often that it is up to date.
const UP_TO_DATE: Duration = Duration::from_secs(3);

/// The global flags and what is derived from them.
#[derive(Clone, Debug)]
pub struct Context {
    pub global: GlobalFlags,
    pub output: Output,
    pub(crate) runner: Runner,
    pub(crate) began: Instant,
    /// Cancelled by a signal, if the command can roll back its work.
    pub(crate) cancellation: CancellationToken,
    pub(crate) remotes: Remotes,
    /// The client of a command with `--stale`.
    pub(crate) stale_client: Arc<OnceLock<Client>>,
}

/// A reachable node.
pub struct Member {
    pub id: NodeId,
    /// A client that calls only this node.
    pub client: Client,
}

pub struct Members {
    pub reachable: Vec<Member>,
    pub unreachable: Vec<NodeId>,
    /// The leader, if one is known.
    pub leader: Option<NodeId>,
}

impl Context {
    pub fn new(global: GlobalFlags) -> Self {
        let output = Output::new(global.json);
        let runner = node_commands::refuse;
        let began = Instant::now();
        let remotes = Remotes::default();
        Context {
            global,
            output,
            runner,
            began,
            cancellation: CancellationToken::new(),
            remotes,
            stale_client: Arc::default(),
        }
    }

    pub(crate) async fn run(&self, command: NodeCommand) -> Result<(), CliError> {
        (self.runner)(self, command).await
    }

    /// The directory that contains `profiles/`.
    pub fn config_directory(&self) -> Result<PathBuf, CliError> {
        match &self.global.config_dir {
            Some(directory) => Ok(directory.clone()),
            None => Ok(Profile::config_directory()?),
        }
    }

    /// A client for the cluster named in an address.
    pub fn client(&self, address: &Address) -> Result<Client, CliError> {
        self.client_of(address.profile.as_deref())
    }

    /// A client for the cluster `NAME:`, or by default for the one selected by the global flags.
    pub fn client_of(&self, cluster: Option<&str>) -> Result<Client, CliError> {
        let profile = self.profile_of(cluster)?;
        self.warn_if_exposed(&Profile::locate(&self.config_directory()?, &profile)?);
        self.warn_if_dev_is_bypassed(&profile);
        let client = self.connect(&profile)?;
        if self.global.stale {
            // If there are several clients, the age of one is enough.
            let _first = self.stale_client.set(client.clone());
        }
        Ok(client)
    }

    fn profile_of(&self, cluster: Option<&str>) -> Result<String, CliError> {
        match cluster {
            Some(name) => self.remotes.profile_for(self, name),
            None => Ok(self.global.profile.clone()),
        }
    }

    /// Loads a profile; `None` if this machine has no such profile.
    pub(crate) fn find_profile(&self, name: &str) -> Result<Option<Profile>, CliError> {
        let path = Profile::locate(&self.config_directory()?, name)?;
        if !path.exists() {
            return Ok(None);
        }
        Ok(Some(Profile::read(&path)?))
    }

    pub(crate) fn connect(&self, profile: &str) -> Result<Client, CliError> {
        let mut profile = Profile::load_from(&self.config_directory()?, profile)?;
        if !self.global.endpoints.is_empty() {
            profile.endpoints = self.global.endpoints.clone();
        }
        let consistency = if self.global.stale {
            Consistency::Stale { min_index: 0 }
        } else {
            Consistency::Linearizable
        };
        let options = ClientOptions {
            outage_timeout: OUTAGE_TIMEOUT,
            follows_cluster: self.global.endpoints.is_empty(),
            ..ClientOptions::default()
        };
        let client = Client::connect_with(&profile, options)?.with_consistency(consistency);
        let waiting = self.waiting();
        let client = client.on_wait(move |reason| waiting.report(reason));
        Ok(match self.global.timeout {
            Some(timeout) => client.with_timeout(timeout),
            None => client,
        })
    }

    /// Reports the maximum staleness of a stale read, if its node was not up to date.
    pub fn note_data_age(&self) {
        let age = self.stale_client.get().and_then(Client::data_age);
        if let Some(age) = age.filter(|age| *age > UP_TO_DATE) {
            let age = text::seconds(age.as_millis() as u64);
            self.output.note(&format!("stale: the node was last up to date {age} ago"));
        }
    }

    /// Prints a list that is filtered by the client's permissions. If it is empty, a note says
    /// whether the permissions may be the reason.
    pub async fn list_result(
        &self,
        is_empty: bool,
        document: serde_json::Value,
        table: &str,
    ) -> Result<(), CliError> {
        self.output.result(document, table)?;
        if !is_empty {
            return Ok(());
        }
        // Only an administrator sees other clients.
        if let [own] = &self.default_client()?.list_clients().await?[..]
            && !own.grants.iter().any(|grant| grant == "admin")
        {
            let grants =
                if own.grants.is_empty() { "none".to_owned() } else { own.grants.join(" ") };
            self.output.note(&format!(
                "the list has only what the client {} may see; its grants: {grants}",
                own.name
            ));
        }
        Ok(())
    }

    /// The reporter for every wait on another machine.
    pub fn waiting(&self) -> Waiting {
        Waiting::new(self.output, self.began)
    }

    /// Whoever has just started `ratoon dev` expects commands to go there, but the profile `default`
    /// takes precedence, and may be that of a production cluster.
    fn warn_if_dev_is_bypassed(&self, profile: &str) {
        static WARNED: Once = Once::new();

        let Ok(directory) = self.config_directory() else { return };
        let path = |name| Profile::path_in(&directory, name).unwrap_or_default();
        // The symbolic link exists only while `ratoon dev` runs.
        let dev = path(Profile::DEV);
        if profile == "default" && dev.is_symlink() && dev.exists() && path(profile).exists() {
            WARNED.call_once(|| {
                self.output.note(
                    "warning: this command uses the profile `default`, not the cluster of \
                     `ratoon dev`; `export RATOON_PROFILE=dev` selects that",
                );
            });
        }
    }

    fn warn_if_exposed(&self, profile: &Path) {
        let is_exposed = |metadata: Metadata| metadata.permissions().mode() & 0o007 != 0;
        if self.output.is_watched() && fs::metadata(profile).is_ok_and(is_exposed) {
            let path = profile.display();
            self.output.note(&format!(
                "warning: every user of this machine can read the key in {path}; `chmod o=` \
                 removes their access"
            ));
        }
    }

    /// A client for the cluster selected by the global flags.
    pub fn default_client(&self) -> Result<Client, CliError> {
        self.client_of(None)
    }

    /// Rejects a command whose two addresses name different clusters. An address without `NAME:` is
    /// always in the selected one.
    pub fn same_cluster(&self, first: Option<&str>, second: Option<&str>) -> Result<(), CliError> {
        let identity = |cluster| -> Result<String, CliError> {
            let profile = self.profile_of(cluster)?;
            Ok(Profile::load_from(&self.config_directory()?, &profile)?.server_name)
        };
        if first == second || identity(first)? == identity(second)? {
            return Ok(());
        }
        let first = first.unwrap_or(&self.global.profile);
        let second = second.unwrap_or(&self.global.profile);
        Err(CliError::usage(
            format!(
                "{first} and {second} are different clusters, and this command works within one"
            ),
            "name the same cluster in both addresses, or copy between them with `ratoon fetch`",
        ))
    }

    /// Adds the cluster's endpoints to the profile where the client does not discover them by
    /// itself: with --endpoint, or through a tunnel. Existing endpoints stay first, because the
    /// user may have chosen them. `removed` is the endpoint of a node that has left the cluster.
    pub fn learn_endpoints(&self, endpoints: &[String], removed: Option<&str>) {
        let learn = |profile: &mut Profile| {
            let before = profile.endpoints.clone();
            let has_left = |known: &String| Some(known.as_str()) == removed;
            profile.endpoints.retain(|known| !has_left(known) || endpoints.contains(known));
            for endpoint in endpoints {
                if !profile.endpoints.contains(endpoint) {
                    profile.endpoints.push(endpoint.clone());
                }
            }
            // A working endpoint from the command line comes first: the others may be outdated.
            for endpoint in self.global.endpoints.iter().rev() {
                if let Some(at) = profile.endpoints.iter().position(|known| known == endpoint) {
                    profile.endpoints[..=at].rotate_right(1);
                }
            }
            if profile.endpoints.is_empty() {
                profile.endpoints = before;
            }
        };
        let updated = || -> Result<(), CliError> {
            let path = Profile::locate(&self.config_directory()?, &self.global.profile)?;
            Ok(Profile::edit_file(&path, learn)?)
        };
        if let Err(error) = updated() {
            // The command itself has succeeded.
            self.output.note(&format!("the profile's endpoints were not updated: {error}"));
        }
    }

    /// The same client, with a longer timeout for work that should survive an outage.
    pub fn patient(&self, client: &Client) -> Client {
        client.with_timeout(self.patience()).cancelled_by(self.cancellation.clone())
    }

    /// How long a transfer may make no progress.
    pub fn patience(&self) -> Duration {
        self.global.timeout.unwrap_or(PATIENCE)
    }

    /// The same client, with a timeout for calls that read the whole state.
    pub fn for_long_calls(&self, client: &Client) -> Client {
        match self.global.timeout {
            Some(timeout) => client.with_timeout(timeout),
            None => client.with_timeout(LONG_CALL).with_outage_timeout(OUTAGE_TIMEOUT),
        }
    }

    /// All nodes, or only `one`.
    pub async fn members(&self, one: Option<NodeId>) -> Result<Members, CliError> {
        let client = self.default_client()?;
        let status = client.status(false).await?;
        let leader = (status.leader != 0).then_some(NodeId(status.leader));
        let mut members = Members { reachable: Vec::new(), unreachable: Vec::new(), leader };
        let mut nodes = status.nodes;
        nodes.retain(|node| one.is_none_or(|one| one.0 == node.id));
        if let (Some(one), true) = (one, nodes.is_empty()) {
            return Err(Failure::new(Code::NodeNotFound, format!("there is no node {one}")).into());
        }
        let endpoints = node_endpoints(&client).await;
        for node in nodes {
            let id = NodeId(node.id);
            match node.addresses {
                Some(addresses) if node.reachable => {
                    let endpoint = endpoints.get(&id).unwrap_or(&addresses.api);
                    let client = client.pinned(endpoint)?;
                    members.reachable.push(Member { id, client });
                }
                _ => members.unreachable.push(id),
            }
        }
        if members.reachable.is_empty() {
            return Err(unreachable_nodes(&members.unreachable));
        }
        Ok(members)
    }
}

impl Members {
    pub fn lose(&mut self, silent: &[NodeId]) {
        self.reachable.retain(|member| !silent.contains(&member.id));
        self.unreachable.extend(silent);
    }

    pub fn unreachable_ids(&self) -> Vec<u64> {
        self.unreachable.iter().map(|node| node.0).collect()
    }
}

/// The node at each endpoint of the client. Through a tunnel, the addresses that the nodes
/// advertise may be unreachable.
async fn node_endpoints(client: &Client) -> BTreeMap<NodeId, String> {
    let endpoints = client.endpoints();
    let asked = endpoints.into_iter().map(|endpoint| async {
        let client = client.pinned(&endpoint).ok()?.with_timeout(ENDPOINT_ANSWERS_IN);
        let status = client.status(true).await.ok()?;
        Some((NodeId(status.nodes.first()?.id), endpoint))
    });
    join_all(asked).await.into_iter().flatten().collect()
}

/// The advertised API addresses of all nodes.
pub async fn api_endpoints(client: &Client) -> Result<Vec<String>, Failure> {
    let nodes = client.list_nodes().await?;
    Ok(nodes.into_iter().filter_map(|node| Some(node.addresses?.api)).collect())
}

/// The error for unreachable nodes.
pub fn unreachable_nodes(nodes: &[NodeId]) -> CliError {
    let names: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
    Failure::new(Code::Unavailable, format!("no answer from node {}", names.join(", ")))
        .hint("`ratoon status` shows which nodes answer; try again when they do")
        .into()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_of_the_cluster_are_added_once_after_those_chosen_by_the_user() {
        let directory = tempfile::tempdir().unwrap();
        let profile = Profile {
            endpoints: vec!["balancer:443".into(), "a:7402".into()],
            server_name: "api.test.ratoon".into(),
            ca_pem: "ca".into(),
            certificate_pem: "certificate".into(),
            key_pem: "key".into(),
            file: None,
        };
        profile.save_to(directory.path(), "lab").unwrap();
        let context = Context::new(GlobalFlags {
            profile: "lab".into(),
            endpoints: vec!["tunnel:1".into()],
            json: false,
            timeout: None,
            stale: false,
            dry_run: false,
            yes: false,
            config_dir: Some(directory.path().to_owned()),
        });
        let learnt = ["a:7402".to_owned(), "b:7402".to_owned()];
        context.learn_endpoints(&learnt, None);
        context.learn_endpoints(&learnt, None);
        let load = || Profile::load_from(directory.path(), "lab").unwrap();
        assert_eq!(load().endpoints, ["balancer:443", "a:7402", "b:7402"]);
        context.learn_endpoints(&["b:7402".to_owned(), "c:7402".to_owned()], Some("a:7402"));
        assert_eq!(load().endpoints, ["balancer:443", "b:7402", "c:7402"]);
        assert_eq!(load().key_pem, "key");
    }
}
