//! Profiles: a cluster's endpoints and certificates, stored in the user's configuration directory.

use std::env;
use std::fmt;
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use ratoon_api::fault::{self, Point};
use ratoon_api::types::{ClusterId, Code, Failure, Name};
use ratoon_api::v1::Certificates;

const FILE_BYTES_MAX: u64 = 1 << 20;
const DEFAULT: &str = "default";

/// The endpoints of a cluster, its CA, and a client certificate.
///
/// Profiles are TOML files, `~/.config/ratoon/profiles/NAME.toml`; the variable `RATOON_CONFIG_DIR`
/// replaces `~/.config/ratoon`. A profile contains a private key: protect the file.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Profile {
    /// API endpoints, `host:port`, tried in order.
    pub endpoints: Vec<String>,
    /// The name in the certificate of every node, `api.CLUSTER.ratoon`. Clients check it in place of
    /// the endpoint's host, so a node can be reached under any name and through tunnels.
    pub server_name: String,
    /// Certificate of the cluster's CA, PEM.
    pub ca_pem: String,
    /// Client certificate, PEM. Empty for anonymous clients, which may only join.
    #[serde(default)]
    pub certificate_pem: String,
    /// Private key of the client certificate, PEM. Empty like the certificate.
    #[serde(default)]
    pub key_pem: String,
    /// The file that the profile was read from. A client saves renewed certificates and new endpoints there.
    #[serde(skip)]
    pub file: Option<PathBuf>,
}

impl fmt::Debug for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The private key must not appear in logs.
        write!(f, "Profile({:?})", self.endpoints)
    }
}

fn require_local(path: &Path) -> Result<(), Failure> {
    ratoon_api::parse::require_local(path).map_err(|problem| {
        refused(format!("{}: {problem}", path.display()), "copy the profile to this machine")
    })
}

fn refused(message: String, hint: &str) -> Failure {
    Failure::new(Code::InvalidArgument, message).hint(hint)
}

impl Profile {
    /// The profile that `ratoon dev` provides while it runs.
    pub const DEV: &str = "dev";

    /// Reads the profile `name` from the configuration directory of this user. If there is no profile
    /// `default`, that name means the cluster of a running `ratoon dev`.
    ///
    /// # Errors
    ///
    /// [`Code::InvalidArgument`] if the file is missing or malformed.
    pub fn load(name: &str) -> Result<Profile, Failure> {
        Profile::load_from(&Profile::config_directory()?, name)
    }

    /// The user's configuration directory, which contains `profiles/`.
    pub fn config_directory() -> Result<PathBuf, Failure> {
        if let Some(directory) = env::var_os("RATOON_CONFIG_DIR").filter(|value| !value.is_empty())
        {
            return Ok(PathBuf::from(directory));
        }
        let home = env::var_os("HOME").filter(|value| !value.is_empty()).ok_or_else(|| {
            refused(
                "neither RATOON_CONFIG_DIR nor HOME is set".to_owned(),
                "set RATOON_CONFIG_DIR to the directory that contains `profiles`",
            )
        })?;
        Ok(PathBuf::from(home).join(".config/ratoon"))
    }

    /// Like [`load`](Profile::load), from another configuration directory.
    pub fn load_from(config_directory: &Path, name: &str) -> Result<Profile, Failure> {
        Profile::read(&Profile::locate(config_directory, name)?)
    }

    /// The file that [`load_from`](Profile::load_from) reads. An absolute path names itself.
    pub fn locate(config_directory: &Path, name: &str) -> Result<PathBuf, Failure> {
        if Path::new(name).is_absolute() {
            return Ok(name.into());
        }
        let path = Profile::path_in(config_directory, name)?;
        if name != DEFAULT || fs::symlink_metadata(&path).is_ok() {
            return Ok(path);
        }
        // Only `ratoon dev` makes it a symbolic link. A file of that name belongs to some other
        // cluster.
        let dev = Profile::path_in(config_directory, Profile::DEV)?;
        Ok(if dev.is_symlink() && dev.exists() { dev } else { path })
    }

    /// Like [`load`](Profile::load), from any file.
    pub fn read(path: &Path) -> Result<Profile, Failure> {
        let name = path.file_stem().unwrap_or_default();
        let shown = path.display();
        let metadata = match fs::metadata(path) {
            Ok(metadata) => metadata,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(refused(
                    format!("there is no profile {name:?} ({shown})"),
                    "`ratoon dev` starts a cluster to try things; `ratoon profile list` shows the profiles; copy one from another machine, or make one on \
                     a node's machine: `ratoon profile create --data DIR`",
                ));
            }
            Err(error) => return Err(unreadable(path, &error)),
        };

        if metadata.len() > FILE_BYTES_MAX {
            return Err(refused(
                format!("the profile {shown} has {} bytes", metadata.len()),
                "this is not a profile; remove or replace the file",
            ));
        }

        let text = fs::read_to_string(path).map_err(|error| unreadable(path, &error))?;
        ratoon_api::parse::require_shallow_toml(&text).map_err(|problem| {
            refused(format!("the profile {shown} is malformed: {problem}"), "replace the file")
        })?;

        let profile = toml::from_str(&text).map_err(|error| {
            refused(
                // Only the parser's message: the full error quotes the line, which may contain the
                // key.
                format!("the profile {shown} is malformed: {}", error.message()),
                "its keys are endpoints, server_name, ca_pem, certificate_pem and key_pem",
            )
        })?;
        Ok(Profile { file: Some(path.to_owned()), ..profile })
    }

    /// This profile with other certificates.
    pub fn with_certificates(self, certificates: &Certificates) -> Profile {
        let Certificates { certificate_pem, ca_pem, .. } = certificates.clone();
        Profile { certificate_pem, ca_pem, ..self }
    }

    /// Reads the profile at `path`, and writes it back if `edit` has changed it. The file keeps its
    /// owner, its mode and the symbolic links to it. Concurrent edits, also of other processes, run
    /// one after the other.
    pub fn edit_file(path: &Path, edit: impl FnOnce(&mut Profile)) -> Result<(), Failure> {
        let failed = |error: io::Error| unwritable(path, &error);
        let target = fs::canonicalize(path).map_err(failed)?;
        let _lock = lock_directory_of(&target).map_err(failed)?;
        let mut profile = Profile::read(path)?;
        let before = profile.to_toml()?;
        edit(&mut profile);
        let text = profile.to_toml()?;
        match fs::metadata(&target).map_err(failed)? {
            _ if text == before => Ok(()),
            old if old.mode() & 0o200 == 0 => Err(failed(io::Error::other("it is read-only"))),
            old => write_private(&target, text.as_bytes(), Some(&old)).map_err(failed),
        }
    }

    /// Replaces the certificates in `file`, unless another process has saved another key or another
    /// authority since this process loaded `previous`. A retired authority must not come back.
    pub(super) fn save_certificates(&self, previous: &Profile) -> Result<(), Failure> {
        let Some(path) = &self.file else { return Ok(()) };
        Profile::edit_file(path, |saved| {
            if saved.key_pem == self.key_pem
                && [&previous.ca_pem, &self.ca_pem].contains(&&saved.ca_pem)
            {
                saved.ca_pem.clone_from(&self.ca_pem);
                saved.certificate_pem.clone_from(&self.certificate_pem);
            }
        })
    }

    /// The path of the profile `name` below `config_directory`.
    pub fn path_in(config_directory: &Path, name: &str) -> Result<PathBuf, Failure> {
        let name = Name::parse("profile", name)?;
        require_local(config_directory)?;
        Ok(config_directory.join("profiles").join(format!("{name}.toml")))
    }

    /// Writes the profile as `name` below `config_directory`, with mode 0600, replacing an older
    /// one. Returns the path of the file.
    pub fn save_to(&self, config_directory: &Path, name: &str) -> Result<PathBuf, Failure> {
        let path = Profile::path_in(config_directory, name)?;
        self.save_as(&path)?;
        Ok(path)
    }

    /// Writes the profile to a file with mode 0600, replacing an older one.
    pub fn save_as(&self, path: &Path) -> Result<(), Failure> {
        write_private(path, self.to_toml()?.as_bytes(), None)
            .map_err(|error| unwritable(path, &error))
    }

    /// Writes the first profile of a new cluster under a temporary name, which commands ignore
    /// until [`publish_in`](Profile::publish_in). This way the only key of the cluster survives a
    /// crash of `init`.
    pub fn stage_in(&self, config_directory: &Path, cluster: ClusterId) -> Result<(), Failure> {
        let path = staged_path(config_directory, cluster);
        write_private(&path, self.to_toml()?.as_bytes(), None)
            .and_then(|()| fault::fail(Point::ProfileStaged))
            .map_err(|error| unwritable(&path, &error))
    }

    /// Whether a profile of `cluster` is staged.
    pub fn is_staged_in(config_directory: &Path, cluster: ClusterId) -> bool {
        fs::symlink_metadata(staged_path(config_directory, cluster)).is_ok()
    }

    /// Renames the staged profile of `cluster` to `name`. Returns the path of the file.
    ///
    /// # Errors
    ///
    /// [`Code::AlreadyExists`] if a profile `name` exists: it may contain the only key of another
    /// cluster.
    pub fn publish_in(
        config_directory: &Path,
        name: &str,
        cluster: ClusterId,
    ) -> Result<PathBuf, Failure> {
        let path = Profile::path_in(config_directory, name)?;
        let staged = staged_path(config_directory, cluster);
        publish_link(&staged, &path).map_err(|error| match error.kind() {
            io::ErrorKind::AlreadyExists => taken(name, &path),
            _ => unwritable(&path, &error),
        })?;
        Ok(path)
    }

    /// Fails with [`Code::AlreadyExists`] if a profile `name` exists below `config_directory`.
    pub fn refuse_existing(config_directory: &Path, name: &str) -> Result<(), Failure> {
        let path = Profile::path_in(config_directory, name)?;
        match fs::symlink_metadata(&path) {
            // `touch` or a full disk leaves an empty file, which contains no key.
            Ok(found) if is_empty(&found) => Ok(()),
            Ok(_) => Err(taken(name, &path)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(unreadable(&path, &error)),
        }
    }

    fn to_toml(&self) -> Result<String, Failure> {
        toml::to_string(self).map_err(|error| {
            Failure::new(Code::Internal, format!("the profile cannot be written as TOML: {error}"))
        })
    }

    /// The names of the profiles below `config_directory`, sorted.
    pub fn list_in(config_directory: &Path) -> Result<Vec<String>, Failure> {
        let directory = config_directory.join("profiles");
        let entries = match fs::read_dir(&directory) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(unreadable(&directory, &error)),
        };
        let mut names = Vec::new();
        for entry in entries {
            let entry = entry.map_err(|error| unreadable(&directory, &error))?;
            let file = entry.file_name();
            let name = file.to_str().and_then(|file| file.strip_suffix(".toml"));
            names.extend(
                name.filter(|name| Name::parse("profile", name).is_ok()).map(str::to_owned),
            );
        }
        names.sort();
        Ok(names)
    }
}

/// The path of a staged profile. It does not end in `.toml`, so commands ignore it.
fn staged_path(config_directory: &Path, cluster: ClusterId) -> PathBuf {
    config_directory.join("profiles").join(format!("{cluster}.staged"))
}

fn unreadable(path: &Path, error: &io::Error) -> Failure {
    refused(format!("{} cannot be read: {error}", path.display()), "check the file's permissions")
}

fn unwritable(path: &Path, error: &io::Error) -> Failure {
    refused(
        format!("the profile {} cannot be written: {error}", path.display()),
        "check the directory's permissions, or set RATOON_CONFIG_DIR to another one",
    )
}

fn taken(name: &str, path: &Path) -> Failure {
    let message = format!("the profile {name:?} already exists ({})", path.display());
    Failure::new(Code::AlreadyExists, message).hint(
        "it may contain the only key to another cluster; choose another name with --profile NAME",
    )
}

/// Writes `path` atomically: temporary file, fsync, rename, fsync of the directory. The file gets the
/// owner and mode of `like`, or mode 0600.
fn write_private(path: &Path, bytes: &[u8], like: Option<&fs::Metadata>) -> io::Result<()> {
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    let directory = directory.unwrap_or(Path::new("."));
    fs::DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
    let temporary = path.with_extension(format!("toml.{:016x}.tmp", rand::random::<u64>()));
    let written =
        write_durably(&temporary, bytes, like).and_then(|()| fs::rename(&temporary, path));
    if written.is_err() {
        // A leftover temporary file is private, and is never read.
        let _left_over = fs::remove_file(&temporary);
    }
    written?;
    fs::File::open(directory)?.sync_all()
}

/// Locks the directory, because an edit replaces the file. Waits at most five seconds.
fn lock_directory_of(file: &Path) -> io::Result<fs::File> {
    let directory = fs::File::open(file.parent().unwrap_or(file))?;
    for _ in 0..500 {
        match directory.try_lock() {
            Err(fs::TryLockError::WouldBlock) => std::thread::sleep(Duration::from_millis(10)),
            // Some network file systems cannot lock directories.
            Ok(()) | Err(fs::TryLockError::Error(_)) => return Ok(directory),
        }
    }
    Err(io::Error::other("another process has locked its directory"))
}

fn write_durably(temporary: &Path, bytes: &[u8], like: Option<&fs::Metadata>) -> io::Result<()> {
    let mut options = fs::OpenOptions::new();
    // `create_new` follows no symbolic link that somebody else has put there.
    let mut file = options.write(true).create_new(true).mode(0o600).open(temporary)?;
    if let Some(like) = like {
        std::os::unix::fs::fchown(&file, Some(like.uid()), Some(like.gid()))?;
        file.set_permissions(like.permissions())?;
    }
    file.write_all(bytes)?;
    file.sync_all()
}

fn is_empty(file: &fs::Metadata) -> bool {
    file.is_file() && file.len() == 0
}

/// Renames `staged` to `path` unless `path` exists and contains something. It uses a hard link,
/// which unlike a rename never replaces a file. Idempotent after a crash.
fn publish_link(staged: &Path, path: &Path) -> io::Result<()> {
    if fs::symlink_metadata(path).is_ok_and(|found| is_empty(&found)) {
        fs::remove_file(path)?;
    }
    match fs::hard_link(staged, path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            let own = fs::metadata(staged)?;
            let there = fs::metadata(path)?;
            if (own.dev(), own.ino()) != (there.dev(), there.ino()) {
                return Err(error);
            }
        }
        linked => linked?,
    }
    let directory = path.parent().expect("a profile's path has a directory");
    fs::File::open(directory)?.sync_all()?;
    fault::fail(Point::ProfileNamed)?;
    fs::remove_file(staged)
}

#[cfg(test)]
mod fuzz;

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn profile() -> Profile {
        Profile {
            endpoints: vec!["10.0.0.1:7402".into(), "node-2.example.com:7402".into()],
            server_name: ClusterId([1; 16]).server_name(),
            ca_pem: "-----BEGIN CERTIFICATE-----\nAA==\n-----END CERTIFICATE-----\n".into(),
            certificate_pem: "-----BEGIN CERTIFICATE-----\nBB==\n-----END CERTIFICATE-----\n"
                .into(),
            key_pem: "-----BEGIN PRIVATE KEY-----\nCC==\n-----END PRIVATE KEY-----\n".into(),
            file: None,
        }
    }

    fn load(directory: &Path) -> Profile {
        Profile { file: None, ..Profile::load_from(directory, "default").unwrap() }
    }

    #[test]
    fn a_saved_profile_loads_and_only_its_owner_may_read_it() {
        let directory = tempfile::tempdir().unwrap();
        let path = profile().save_to(directory.path(), "default").unwrap();
        assert_eq!(load(directory.path()), profile());
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        let parent = fs::metadata(path.parent().unwrap()).unwrap();
        assert_eq!(parent.permissions().mode() & 0o777, 0o700);

        let mut changed = profile();
        changed.endpoints.pop();
        changed.save_to(directory.path(), "default").unwrap();
        assert_eq!(load(directory.path()), changed);
        assert_eq!(Profile::list_in(directory.path()).unwrap(), ["default"]);
    }

    #[test]
    fn publishing_a_profile_never_replaces_another() {
        let directory = tempfile::tempdir().unwrap();
        Profile::refuse_existing(directory.path(), "default").unwrap();
        let own = ClusterId([1; 16]);
        let other = ClusterId([2; 16]);
        profile().stage_in(directory.path(), own).unwrap();
        assert_eq!(
            Profile::list_in(directory.path()).unwrap(),
            [""; 0],
            "a staged profile is not listed"
        );
        let path = Profile::publish_in(directory.path(), "default", own).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(
            fs::read_dir(path.parent().unwrap()).unwrap().count(),
            1,
            "no temporary file remains"
        );
        let mut another = profile();
        another.key_pem.clear();
        another.stage_in(directory.path(), other).unwrap();
        for failure in [
            Profile::refuse_existing(directory.path(), "default").unwrap_err(),
            Profile::publish_in(directory.path(), "default", other).unwrap_err(),
        ] {
            assert_eq!(failure.code, Code::AlreadyExists);
            assert!(failure.hint.contains("--profile NAME"), "{}", failure.hint);
        }
        assert_eq!(load(directory.path()), profile());
        assert!(Profile::is_staged_in(directory.path(), other), "its key is kept");
    }

    #[test]
    fn an_empty_file_does_not_take_the_name_of_a_profile() {
        let directory = tempfile::tempdir().unwrap();
        let path = Profile::path_in(directory.path(), "default").unwrap();
        let cluster = ClusterId([1; 16]);
        profile().stage_in(directory.path(), cluster).unwrap();
        fs::write(&path, "").unwrap();
        Profile::refuse_existing(directory.path(), "default").unwrap();
        Profile::publish_in(directory.path(), "default", cluster).unwrap();
        assert_eq!(load(directory.path()), profile());
    }

    #[test]
    fn publishing_a_profile_again_after_a_crash_succeeds() {
        let directory = tempfile::tempdir().unwrap();
        let cluster = ClusterId([1; 16]);
        profile().stage_in(directory.path(), cluster).unwrap();
        let path = Profile::path_in(directory.path(), "default").unwrap();
        // A crash between the two steps leaves both names.
        fs::hard_link(staged_path(directory.path(), cluster), &path).unwrap();
        assert_eq!(Profile::publish_in(directory.path(), "default", cluster).unwrap(), path);
        assert!(!Profile::is_staged_in(directory.path(), cluster));
        assert_eq!(load(directory.path()), profile());
    }

    #[test]
    fn a_profile_from_a_mounted_secret_is_accepted() {
        let directory = tempfile::tempdir().unwrap();
        let path = profile().save_to(directory.path(), "default").unwrap();
        // Kubernetes mounts secrets as symbolic links to files that everybody in the container may
        // read.
        let secret = directory.path().join("secret");
        fs::rename(&path, &secret).unwrap();
        std::os::unix::fs::symlink(&secret, &path).unwrap();
        for mode in [0o640, 0o444] {
            fs::set_permissions(&secret, fs::Permissions::from_mode(mode)).unwrap();
            assert_eq!(load(directory.path()), profile());
        }
    }

    #[test]
    fn a_renewal_keeps_the_mode_the_links_and_a_newer_key_of_the_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = profile().save_to(directory.path(), "default").unwrap();
        let link = directory.path().join("link");
        std::os::unix::fs::symlink(&path, &link).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        let renewed = Profile { ca_pem: "new".into(), ..Profile::read(&link).unwrap() };
        renewed.save_certificates(&profile()).unwrap();
        // Another process still has the retired authority.
        Profile { file: Some(link), ..profile() }.save_certificates(&profile()).unwrap();
        assert_eq!(load(directory.path()).ca_pem, "new");
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o640);
        let replaced = Profile { key_pem: "another".into(), ..profile() };
        replaced.save_as(&path).unwrap();
        renewed.save_certificates(&profile()).unwrap();
        assert_eq!(load(directory.path()), replaced);
    }

    #[test]
    fn unknown_keys_bad_names_and_missing_profiles_are_refused() {
        let directory = tempfile::tempdir().unwrap();
        let path = profile().save_to(directory.path(), "default").unwrap();
        let mut text = fs::read_to_string(&path).unwrap();
        text.push_str("endpoint = \"x\"\n");
        fs::write(&path, text).unwrap();
        let failure = Profile::load_from(directory.path(), "default").unwrap_err();
        assert!(failure.message.contains("endpoint"), "{}", failure.message);

        let failure = Profile::load_from(directory.path(), "../etc/passwd").unwrap_err();
        assert_eq!(failure.code, Code::InvalidName);
        let failure = Profile::load_from(directory.path(), "lab").unwrap_err();
        assert!(failure.message.contains("lab"));
    }

    #[test]
    fn the_error_for_a_malformed_profile_does_not_contain_its_key() {
        let directory = tempfile::tempdir().unwrap();
        let path = profile().save_to(directory.path(), "default").unwrap();
        fs::write(&path, "key_pem = \"top secret\nca_pem = 3").unwrap();
        let failure = Profile::load_from(directory.path(), "default").unwrap_err();
        assert!(!failure.message.contains("secret"), "{}", failure.message);
        assert!(!format!("{:?}", profile()).contains("CC=="));
    }
}
