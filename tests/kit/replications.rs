//! Replications whose source and target are collections of one replica.

use bytes::Bytes;
use prost::Message;
use ratoon_core::FEATURES;
use ratoon_mirrors::messages::PageRequest;
use ratoon_mirrors::state::{source, status};
use ratoon_model::proto::internal::v1::ReceivePage;
use ratoon_model::proto::v1;
use ratoon_model::types::ClusterTime;

use crate::*;

/// A collection of `default`, or with a trailing `/` a namespace.
pub fn scope(name: &str) -> Scope {
    match name.strip_suffix('/') {
        Some(namespace) => namespace.parse().unwrap(),
        None => (&collection(name)).into(),
    }
}

/// Copies `c` once.
pub fn fetch(target: &str, overwrite: u64) -> Command {
    let source = scope("c").to_string();
    let scope = scope(target).to_string();
    let options = v1::StartReplicationRequest {
        scope,
        source,
        remote: "r".into(),
        overwrite,
        ..Default::default()
    };
    options.into()
}

pub fn start(target: &str, source: &str, lag_ms_max: u64) -> Command {
    let source = scope(source).to_string();
    let scope = scope(target).to_string();
    let options = v1::StartReplicationRequest {
        scope,
        source,
        remote: "r".into(),
        mirror: true,
        lag_ms_max,
        ..Default::default()
    };
    options.into()
}

impl Replica {
    /// `c`, with a mirror for each of the names.
    pub fn mirrored(mirrors: &[&str]) -> Replica {
        let mut replica = Replica::with_history(0);
        replica.edit("c", "a=1 b=1");
        let remote = v1::Remote { name: "r".into(), endpoints: "r:1".into(), ..Default::default() };
        replica.run(Command::set_remote(remote, false)).unwrap();
        for mirror in mirrors {
            replica.run(start(mirror, "c", 0)).unwrap();
            replica.follow(mirror).unwrap();
        }
        replica
    }

    pub fn replication(&self, name: &str) -> (v1::Replication, Option<PageRequest>) {
        let (replication, request) = status::next_request(
            &self.view(),
            &scope(name),
            self.state.time(),
            &Default::default(),
        )
        .unwrap();
        (
            replication,
            request.map(|it| PageRequest { page_bytes: 1 << 20, total_bytes: 1 << 20, ..it }),
        )
    }

    pub fn receive(&mut self, name: &str, page: &[u8]) -> Result<EncodedResponse, Failure> {
        let step = self.replication(name).1.unwrap().step;
        let page = Bytes::copy_from_slice(page);
        self.run(ReceivePage { scope: scope(name).to_string(), step, page, ..Default::default() })
    }

    /// Runs a few exchanges. Returns the number of rows that were sent.
    pub fn follow(&mut self, name: &str) -> Result<usize, Failure> {
        let mut rows = 0;
        for _ in 0..6 {
            let Some(request) = self.replication(name).1 else { break };
            for preparation in
                source::prepare(&self.view(), &request, ClusterTime::from_millis(self.clock_ms))?
            {
                self.run(preparation.command)?;
            }
            for page in source::read_pages(
                &self.view(),
                FEATURES,
                &request,
                ClusterTime::from_millis(self.clock_ms),
            )? {
                rows += page.rows.len();
                self.receive(name, &page.encode_to_vec())?;
            }
        }
        Ok(rows)
    }
}
