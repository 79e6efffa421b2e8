//! Fuzz targets for the small files of the data directory.

mod staging;

use std::fs;

use ratoon_core::store::stored;
use ratoon_fuzz::{Target, Verdict, bounded};
use ratoon_model::codec::{encode_install_plan, frame, local};
use ratoon_model::log::{HardState, InstallPlan, LogStart};
use ratoon_model::storage::{Generations, StorageError};
use ratoon_model::types::Term;

use crate::DataDir;

#[test]
fn files_of_the_data_directory() {
    let root = tempfile::tempdir().unwrap();
    let directory = DataDir::open(root.path()).unwrap();
    let plan = InstallPlan {
        id: ratoon_snapshot_proto::Digest([7; 32]),
        start: LogStart { index: 1000, term: Term(3) },
        hard_state: HardState { term: Term(4), vote: 2, commit: 1000 },
        generation: 5,
    };
    let seed = |id: u64, raft: &str| {
        let raft = raft.to_owned();
        let bulk = "a:7401".to_owned();
        let api = "a:7402".to_owned();
        let name = "a".to_owned();
        (id, stored::Node { raft, bulk, api, name, version: 3, learner: false, lacks_packs: false })
    };
    let seeds = vec![seed(1, "a:7400"), seed(2, "b:7400")];
    let examples = vec![
        ("current", frame::encode_integers(1, b"current generation", [5])),
        ("plan", encode_install_plan(&plan)),
        ("seeds", frame::encode(4, b"seeds", &local::encode(4, &(seeds, Vec::<u8>::new())))),
    ];
    let paths = ["state/CURRENT", "state/PLAN", "SEEDS", "LOST"].map(|name| root.path().join(name));
    Target::new("data-dir", examples).run(|input| {
        for path in &paths {
            fs::write(path, input).unwrap();
        }
        let read = |result: Result<bool, StorageError>| match result {
            Ok(true) => Verdict::Accepted,
            Ok(false) => panic!("an existing file was read as missing"),
            Err(error) => {
                assert!(matches!(error, StorageError::Corrupt { .. }), "{error}");
                Verdict::Refused
            }
        };
        let lost = bounded(input, || directory.check_not_lost());
        assert!(lost.is_err(), "the existence of the file decides, not its content");
        let verdicts = [
            read(bounded(input, || directory.current_generation()).map(|it| it.is_some())),
            read(bounded(input, || directory.install_plan()).map(|it| it.is_some())),
            read(bounded(input, || directory.load_seeds()).map(|_| true)),
        ];
        verdicts.into_iter().fold(Verdict::Refused, Verdict::or)
    });
}
