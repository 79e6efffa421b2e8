//! Keeps root from writing to the data directory of another user, whose node could not read the new files.
//!
//! Only `profile create` is exempt: it gives its one file to the owner.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use ratoon_model::types::{Code, Failure};

/// Fails if root is about to write to the data directory of another user. Call it before the first
/// write, which may be the creation of the lock file.
pub fn require_owner(data: &Path) -> Result<(), Failure> {
    // A node that has always run as root may be on a volume of another user.
    let found = fs::metadata(data.join("identity")).or_else(|_| fs::metadata(data));
    // The caller creates a missing directory, or fails with a better message.
    let Ok(owner) = found.map(|metadata| metadata.uid()) else { return Ok(()) };
    if owner == 0 || !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let message = format!(
        "{} belongs to the user {owner}, who could not read the files that root creates",
        data.display()
    );
    Err(Failure::new(Code::LocalFault, message).hint(format!(
        "run the command as that user, like `sudo -u '#{owner}' ratoon ...`; if the node is to run as \
         root, give the directory to root"
    )))
}
