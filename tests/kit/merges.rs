//! Merges, restores and atomic imports on a replica.

use ratoon_model::proto::internal::v1 as internal;
use ratoon_model::proto::{self, v1};

use crate::*;

impl Replica {
    /// Applies steps of the merge that began at an index. After its end, they do nothing.
    pub fn advance_merge(&mut self, began_index: Index, steps: usize) {
        for _ in 0..steps {
            let step = internal::AdvanceMerge { began_index, is_disk_full: false };
            self.run(step).unwrap();
        }
    }

    /// Begins a merge or a restore that needs several entries, and returns its index.
    #[track_caller]
    pub fn begin_merge(&mut self, command: impl Into<Command>) -> Index {
        let began = self.run(command);
        assert!(is_running(&began), "{began:?}");
        self.state.applied()
    }

    /// Applies the remaining steps of a merge in the namespace `default`. Returns its number of changes.
    pub fn finish_merge(&mut self, began_index: Index) -> Result<u64, Failure> {
        self.advance_merge(began_index, 40);
        let status = ratoon_branches::describe_merge(&self.view(), &name("default"), began_index)?;
        assert_ne!(status.index, 0, "the merge does not end");
        status.failure.map_or(Ok(status.changed), |failure| Err(proto::failure_from_proto(failure)))
    }

    /// Puts one record into `default/c` by an atomic import, and returns the index of that import.
    pub fn import(&mut self, key: &str, value: &str, note: Note) -> Result<Index, Failure> {
        let collection = Some((&collection("c")).into());
        let note = Some(note);
        self.run(v1::BeginLoadRequest { collection, note, idle_ms: 1_000, ..Default::default() })?;
        let began_index = self.state.applied();
        let namespace = "default".to_owned();

        let run = proto::loaded_to(vec![(key.to_owned().into(), put_action(value))]).unwrap();
        self.run(v1::LoadRequest { namespace: namespace.clone(), began_index, ..run })?;
        self.run(v1::EndLoadRequest { namespace, began_index, records: 1, ..Default::default() })?;
        self.advance_merge(began_index, 1);
        let status = ratoon_branches::describe_merge(&self.view(), &name("default"), began_index)?;
        status.failure.map_or(Ok(status.index), |failure| Err(proto::failure_from_proto(failure)))
    }
}

pub fn restore(scope: &str, index: Index) -> Command {
    Command::restore(scope.parse::<Scope>().unwrap(), Revision::Index(index), 0)
}

/// Whether a merge, a restore or a revert continues in the background.
pub fn is_running(result: &Result<EncodedResponse, Failure>) -> bool {
    result.is_ok() && decoded::<v1::MergeResponse>(result.clone()).index == 0
}
