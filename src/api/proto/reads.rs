//! Converts scans and histories between requests and options.

use super::common::{cursor_from, invalid, revision_from};
use super::{DecodeError, v1};
use crate::limits;
use crate::types::{
    Code, CollectionName, Consistency, Failure, HistoryOptions, ScanOptions, ScanShow,
};

impl TryFrom<v1::ScanRequest> for ScanOptions {
    type Error = DecodeError;

    fn try_from(request: v1::ScanRequest) -> Result<Self, DecodeError> {
        let bounds =
            [("prefix", &request.prefix), ("start", &request.start), ("end", &request.end)];
        for (name, bound) in bounds {
            let bytes = bound.len();
            let limit = limits::SCAN_BOUND_BYTES_MAX;
            if bytes > limit {
                let problem = format!("{name} has {bytes} bytes, the limit is {limit}");
                return Err(Failure::new(Code::KeyTooLarge, problem).into());
            }
        }
        check_limit(request.limit, limits::SCAN_PAGE_RECORDS_MAX, "records")?;
        Ok(ScanOptions {
            prefix: request.prefix,
            start: request.start,
            end: request.end,
            limit: request.limit,
            cursor: cursor_from(request.cursor)?,
            show: match (request.count_only, request.keys_only) {
                (true, _) => ScanShow::Count,
                (false, true) => ScanShow::Keys,
                (false, false) => ScanShow::Records,
            },
            revision: revision_from(request.revision)?,
            reverse: request.reverse,
        })
    }
}

impl ScanOptions {
    /// The request for one page of `collection`.
    pub fn request(
        &self,
        collection: &CollectionName,
        consistency: Consistency,
    ) -> v1::ScanRequest {
        v1::ScanRequest {
            collection: Some(collection.into()),
            prefix: self.prefix.clone(),
            start: self.start.clone(),
            end: self.end.clone(),
            limit: self.limit,
            cursor: self.cursor.clone(),
            keys_only: self.show == ScanShow::Keys,
            consistency: Some(consistency.into()),
            reverse: self.reverse,
            count_only: self.show == ScanShow::Count,
            revision: (&self.revision).into(),
        }
    }
}

impl TryFrom<v1::HistoryRequest> for HistoryOptions {
    type Error = DecodeError;

    fn try_from(request: v1::HistoryRequest) -> Result<Self, DecodeError> {
        check_limit(request.limit, limits::HISTORY_PAGE_VERSIONS_MAX, "versions")?;
        Ok(HistoryOptions {
            key: request.key,
            limit: request.limit,
            cursor: cursor_from(request.cursor)?,
            keys_only: request.keys_only,
            revision: revision_from(request.revision)?,
        })
    }
}

impl HistoryOptions {
    /// The request for one page of the history of a key.
    pub fn request(
        &self,
        collection: &CollectionName,
        consistency: Consistency,
    ) -> v1::HistoryRequest {
        v1::HistoryRequest {
            collection: Some(collection.into()),
            key: self.key.clone(),
            limit: self.limit,
            cursor: self.cursor.clone(),
            keys_only: self.keys_only,
            consistency: Some(consistency.into()),
            revision: (&self.revision).into(),
        }
    }
}

fn check_limit(limit: u32, max: usize, what: &str) -> Result<(), Failure> {
    if limit as usize > max {
        return Err(invalid(format!("limit is {limit}, a page has at most {max} {what}"))
            .hint("request several pages, each with the cursor of the previous one"));
    }
    Ok(())
}
