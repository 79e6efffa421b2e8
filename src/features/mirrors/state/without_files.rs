//! Replications that leave files out.
//!
//! The source answers as if it had no files: it omits them from copies and sums, and sends a key that has
//! become a file as deleted. So the receiver compares, repairs and publishes as usual.
//!
//! Such a copy is not a replacement for its source. It is never promoted, because the failback would then
//! delete the only files.

use ratoon_api::files::FILE_TYPE;
use ratoon_model::types::Scope;
use ratoon_store::error::RequestError;

use super::messages::{Page, PageRequest, Replication};
use super::refused;

impl PageRequest {
    pub(super) fn wants_type(&self, content_type: &str) -> bool {
        !(self.without_files && content_type == FILE_TYPE)
    }
}

impl Page {
    pub(super) fn has_files(&self) -> bool {
        self.rows.iter().any(|row| row.content_type == FILE_TYPE)
    }
}

impl Replication {
    pub(super) fn require_files_to_promote(&self, scope: &Scope) -> Result<(), RequestError> {
        if self.is_without_files() {
            let hint = "create the mirror again with its files, and wait until it follows; \
                        `ratoon mirror drop` makes it writable as it is";
            return Err(refused(format!("{scope} lacks the files of its source"), hint));
        }
        Ok(())
    }

    pub(super) fn is_without_files(&self) -> bool {
        self.options.as_ref().is_some_and(|options| options.without_files)
    }
}
