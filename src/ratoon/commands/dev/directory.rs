//! The files of a development cluster.
//!
//! | path | content |
//! |---|---|
//! | `node-N/`, `node-N.log` | the data directory of a node, and its log |
//! | `config/` | the profile `default` of its administrator |
//! | `credentials.json` | the access tokens, the S3 secret and the address of the gateway, so that they outlast a restart |

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use ratoon_cli::failure::CliError;
use ratoon_client::Profile;
use ratoon_harness::{Addresses, Node, Ports, TemporaryDirectory};
use serde::{Deserialize, Serialize};

use crate::commands::settings::config_error;
use crate::config::{Config, FILE_NAME};

const CREDENTIALS: &str = "credentials.json";
const LOCK: &str = "dev.lock";
const LISTENERS: [&str; 5] =
    ["listen.raft", "listen.bulk", "listen.api", "listen.http", "s3.listen"];
/// Settings with which a node takes a few megabytes of disk instead of 170.
const SMALL: [(&str, &str); 3] = [
    ("storage.disk_reserve_bytes", "1MiB"),
    ("storage.memtable_bytes", "4MiB"),
    ("storage.block_cache_bytes", "16MiB"),
];

pub struct Directory {
    root: PathBuf,
    _lock: File,
    /// Deletes the directory when it is dropped.
    temporary: Option<TemporaryDirectory>,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct Credentials {
    pub token: String,
    pub s3_secret: String,
    /// The console's read-only access token; `None` until it is created.
    pub console_token: Option<String>,
    /// The address of the gateway; `None` until it has first listened.
    pub gateway: Option<SocketAddr>,
}

pub(super) fn data_of(root: &Path, number: usize) -> PathBuf {
    root.join(format!("node-{number}"))
}

fn has_node(data: &Path) -> bool {
    data.join("identity").exists()
}

impl Directory {
    /// Opens the directory `kept`, or a new temporary directory if that is `None`.
    pub fn open(kept: Option<&Path>) -> Result<Directory, CliError> {
        let (root, temporary) = match kept {
            Some(path) => (path.to_owned(), None),
            None => {
                let attempted =
                    format!("could not create a directory in {}", std::env::temp_dir().display());
                let temporary = TemporaryDirectory::new().map_err(CliError::file(attempted))?;
                (temporary.path().to_owned(), Some(temporary))
            }
        };

        let shown = root.display().to_string();
        let failed = || CliError::file(format!("could not use {shown}"));
        fs::create_dir_all(&root).map_err(failed())?;
        let root = fs::canonicalize(root).map_err(failed())?;

        let is_known = temporary.is_some() || root.join(LOCK).exists();
        if !is_known && fs::read_dir(&root).map_err(failed())?.next().is_some() {
            let message = format!("{shown} is neither empty nor a directory of `ratoon dev`");
            return Err(CliError::refused(
                "already_exists",
                message,
                "name another one with --data",
            ));
        }

        let lock = File::create(root.join(LOCK)).map_err(failed())?;
        if lock.try_lock().is_err() {
            let message = format!("another `ratoon dev` uses {shown}");
            return Err(CliError::refused(
                "already_exists",
                message,
                "stop it, or name another --data",
            ));
        }

        Ok(Directory { root, _lock: lock, temporary })
    }

    pub fn is_temporary(&self) -> bool {
        self.temporary.is_some()
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn config_directory(&self) -> PathBuf {
        self.root.join("config")
    }

    /// The number of nodes to start. It may exceed the number of existing nodes, but not be lower,
    /// because the cluster needs a quorum of them.
    pub fn node_count(&self, wanted: Option<u8>) -> Result<usize, CliError> {
        let existing = (1..).take_while(|number| has_node(&data_of(&self.root, *number))).count();
        match wanted.map(usize::from) {
            Some(wanted) if wanted < existing => Err(CliError::usage(
                format!("the cluster in {} has {existing} nodes", self.root.display()),
                "omit --nodes, or name another --data",
            )),
            wanted => Ok(wanted.unwrap_or(existing.max(1))),
        }
    }

    /// The credentials of an earlier run; `None` on the first run, or if their file is corrupt.
    pub fn saved_credentials(&self) -> Option<Credentials> {
        credentials_in(&self.root)
    }

    pub fn save_credentials(&self, credentials: &Credentials) -> Result<(), CliError> {
        let path = self.root.join(CREDENTIALS);
        let text = serde_json::json!(credentials).to_string();
        fs::write(&path, text)
            .map_err(CliError::file(format!("could not write {}", path.display())))
    }
}

fn credentials_in(root: &Path) -> Option<Credentials> {
    serde_json::from_slice(&fs::read(root.join(CREDENTIALS)).ok()?).ok()
}

/// The credentials of the running `ratoon dev` to which a profile belongs.
pub fn credentials_of(profile: &Path) -> Option<Credentials> {
    let profile = profile.canonicalize().ok()?;
    let root = profile.ancestors().find(|root| root.join(LOCK).exists())?;
    is_of_running_cluster(&profile).then(|| credentials_in(root))?
}

/// The settings of a node. The environment is ignored, because its variables are meant for another node.
pub fn config(data: &Path, settings: &[(String, String)]) -> Result<Config, CliError> {
    Config::load(data, [], settings).map_err(config_error)
}

/// Prepares the settings of a node. A new node gets free ports, and an existing node keeps the
/// ports in its file.
pub fn set_up(
    node: &mut Node,
    user_settings: &[(String, String)],
    ports: &mut Ports,
) -> Result<(), CliError> {
    let data = &node.data;
    let mut settings = Vec::new();
    if !data.join(FILE_NAME).exists() {
        settings.extend(SMALL.map(|(key, value)| (key.to_owned(), value.to_owned())));
        settings.extend(LISTENERS.map(|key| (key.to_owned(), ports.draw().to_string())));
    }
    settings.extend_from_slice(user_settings);

    let Config { listen, advertise, .. } = config(data, &settings)?;
    // A new node has no proxies yet.
    let mut proxy = |advertised: &str| advertised.parse().unwrap_or_else(|_| ports.draw());
    node.addresses = Addresses {
        raft: on_this_machine(listen.raft),
        raft_advertised: proxy(&advertise.raft),
        bulk: on_this_machine(listen.bulk),
        bulk_advertised: proxy(&advertise.bulk),
        api: on_this_machine(listen.api),
        http: on_this_machine(listen.http),
    };

    // These take precedence over `addresses`, so that clients on other machines are still served.
    settings.extend([
        ("listen.api".to_owned(), listen.api.to_string()),
        ("listen.http".to_owned(), listen.http.to_string()),
        ("advertise.api".to_owned(), advertise.api),
    ]);
    node.settings = settings.iter().map(|(key, value)| format!("{key}={value}")).collect();
    Ok(())
}

pub fn on_this_machine(listen: SocketAddr) -> SocketAddr {
    if listen.ip().is_unspecified() {
        SocketAddr::from((Ipv4Addr::LOCALHOST, listen.port()))
    } else {
        listen
    }
}

/// The profile `dev` in the user's configuration: a symbolic link to the profile of a development
/// cluster. Dropping it removes what it has created.
pub struct ProfileLink {
    path: PathBuf,
    target: PathBuf,
    /// The directories that were created for the symbolic link, the innermost first.
    created_directories: Vec<PathBuf>,
}

impl ProfileLink {
    /// Creates the symbolic link. Returns `None` if the directory cannot be written, or has another
    /// cluster's profile of that name. The user can then still name the directory of the cluster.
    pub fn create(own_directory: &Path, cluster_directory: &Path) -> Option<ProfileLink> {
        let path = Profile::path_in(own_directory, Profile::DEV).ok()?;
        let target = Profile::path_in(cluster_directory, "default").ok()?;
        let missing = path.ancestors().skip(1).take_while(|directory| !directory.exists());
        let link = ProfileLink {
            created_directories: missing.map(Path::to_owned).collect(),
            path,
            target,
        };
        fs::create_dir_all(link.path.parent()?).ok()?;
        if let Ok(profile) = fs::read_link(&link.path) {
            // Commands would silently go to another cluster than before.
            if profile != link.target && !is_of_ended_cluster(&profile, &link.target) {
                return None;
            }
            fs::remove_file(&link.path).ok()?;
        }
        std::os::unix::fs::symlink(&link.target, &link.path).ok()?;
        Some(link)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

fn is_of_running_cluster(profile: &Path) -> bool {
    let lock = profile.ancestors().find_map(|root| File::open(root.join(LOCK)).ok());
    lock.is_some_and(|lock| lock.try_lock_shared().is_err())
}

/// Whether a profile belongs to a development cluster that has stopped. Otherwise its symbolic link
/// belongs to a running cluster, or to the user.
fn is_of_ended_cluster(profile: &Path, own_profile: &Path) -> bool {
    let is_deleted = profile.is_absolute() && !profile.exists();
    let is_of_cluster = is_deleted || profile.ancestors().any(|root| root.join(LOCK).exists());
    profile.file_name() == own_profile.file_name()
        && is_of_cluster
        && !is_of_running_cluster(profile)
}

impl Drop for ProfileLink {
    fn drop(&mut self) {
        if fs::read_link(&self.path).is_ok_and(|target| target == self.target) {
            // Commands ignore a dangling symbolic link.
            let _left = fs::remove_file(&self.path);
        }
        // This stops at the first directory that has got other content meanwhile.
        let _left = self.created_directories.iter().try_for_each(fs::remove_dir);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_link_stands_in_only_for_a_missing_default_profile_and_replaces_no_file() {
        let root = tempfile::tempdir().unwrap();
        let [own, cluster] = ["own", "cluster"].map(|name| root.path().join(name));
        let save = |directory: &Path, name: &str, server_name: &str| {
            Profile { server_name: server_name.into(), ..Profile::default() }
                .save_to(directory, name)
                .unwrap()
        };
        let default =
            || Profile::load_from(&own, "default").ok().map(|profile| profile.server_name);
        save(&cluster, "default", "temporary");
        let link = ProfileLink::create(&own, &cluster).unwrap();
        assert_eq!(default().unwrap(), "temporary");
        let production = save(&own, "default", "production");
        assert_eq!(default().unwrap(), "production");
        fs::remove_file(production).unwrap();
        drop(link);
        assert!(!own.exists());

        save(&own, "dev", "of the team");
        assert!(ProfileLink::create(&own, &cluster).is_none());
        assert_eq!(Profile::load_from(&own, "dev").unwrap().server_name, "of the team");
        assert_eq!(default(), None);

        let path = Profile::path_in(&own, Profile::DEV).unwrap();
        let dotfile = root.path().join("dotfile.toml");
        fs::rename(&path, &dotfile).unwrap();
        std::os::unix::fs::symlink(&dotfile, &path).unwrap();
        assert!(ProfileLink::create(&own, &cluster).is_none());
        assert_eq!(fs::read_link(path).unwrap(), dotfile);
    }

    #[test]
    fn a_second_cluster_takes_the_link_only_once_the_first_has_ended() {
        let own = tempfile::tempdir().unwrap();
        let [first, second] = [(); 2].map(|()| Directory::open(None).unwrap());
        let link =
            |cluster: &Directory| ProfileLink::create(own.path(), &cluster.config_directory());
        let _left_by_a_kill = link(&first).unwrap();
        assert!(link(&second).is_none());
        drop(first);
        assert!(link(&second).is_some());
    }

    #[test]
    fn a_directory_with_other_files_or_in_use_is_refused() {
        let root = tempfile::tempdir().unwrap();
        let data = root.path().join("data");
        let first = Directory::open(Some(&data)).unwrap();
        assert!(
            Directory::open(Some(&data)).is_err() && Directory::open(Some(root.path())).is_err()
        );
        drop(first);
        assert!(Directory::open(Some(&data)).is_ok());
    }
}
