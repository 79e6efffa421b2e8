//! Corrupt rows and rows of newer releases cause typed errors, never a panic.

use bytes::Bytes;
use proptest::prelude::*;
use ratoon_model::codec;
use ratoon_model::kv::Family;
use ratoon_model::types::ClusterTime;
use ratoon_store::error::{RequestError, StateError};
use ratoon_store::read::{self, describe};
use ratoon_store::stored::{self, Layer};
use ratoon_testkit::*;

#[test]
fn an_intact_state_causes_no_error() {
    Replica::with_all_rows().exercise().unwrap();
}

#[test]
fn a_row_of_a_newer_format_halts_the_node() {
    let pristine = Replica::with_all_rows();
    for family in [Family::Meta, Family::Records] {
        for (key, value) in pristine.rows(family) {
            let mut replica = Replica::with_all_rows();
            replica.put_row(family, key.clone(), [&[9], &value[1..]].concat());
            match replica.exercise() {
                Err(RequestError::State(error @ StateError::TooOld { .. })) => {
                    assert_eq!(Failure::from(error).code, Code::Internal);
                }
                // Some rows, such as hidden versions, may never be read.
                Ok(()) => {}
                Err(other) => panic!("{key:02x?}: {other}"),
            }
        }
    }
}

#[test]
fn a_collection_without_its_descriptor_or_layer_is_corrupt() {
    for tag in [0x12, 0x13] {
        let mut replica = Replica::with_all_rows();
        for key in replica.rows(Family::Meta).into_keys().filter(|key| key[0] == tag) {
            replica.delete_row(Family::Meta, key);
        }
        let error = describe::describe(&replica.view(), &collection("c")).unwrap_err();
        assert_refused(Err::<(), _>(error), Code::Corrupt);
    }
}

#[test]
fn impossible_counts_halt_a_write() {
    let mut replica = Replica::with_all_rows();
    for (key, value) in replica.rows(Family::Meta) {
        if key[0] == 0x13 {
            let layer: Layer = stored::decode(&value).unwrap();
            assert_eq!((layer.counts.records, layer.counts.bytes), (1, 2));
            let layer = Layer { counts: Default::default(), ..layer };
            replica.put_row(Family::Meta, key, stored::encode(&layer));
        }
    }
    let request = Request::from(Command::write(WriteBatch { writes: vec![delete("a")] }));
    let entry = codec::encode_entry(ClusterTime::ZERO, &codec::encode_request(&request));
    let error = replica.apply(Payload::Command(entry)).unwrap_err();
    assert!(matches!(error, StateError::Corrupt { .. }));
}

proptest! {
    #[test]
    fn a_corrupt_row_causes_no_panic(
        row in any::<prop::sample::Index>(),
        position in any::<prop::sample::Index>(),
        byte in any::<u8>(),
        in_key in any::<bool>(),
        cut in any::<bool>(),
    ) {
        let mut replica = Replica::with_all_rows();
        let rows: Vec<_> = [Family::Meta, Family::Records]
            .into_iter()
            .flat_map(|family| {
                let rows = replica.rows(family).into_iter();
                rows.map(move |(key, value)| (family, key, value.to_vec()))
            })
            .collect();
        let (family, mut key, mut value) = rows[row.index(rows.len())].clone();
        replica.delete_row(family, key.clone());
        let corrupt = if in_key { &mut key } else { &mut value };
        let position = position.index(corrupt.len());
        corrupt[position] = byte;
        if cut {
            corrupt.truncate(position);
        }
        replica.put_row(family, key, value);
        if let Err(RequestError::Refused(failure)) = replica.exercise() {
            // A changed name or layer can make a collection appear to be missing.
            let absent = [Code::CollectionNotFound, Code::InvalidArgument];
            prop_assert!(absent.contains(&failure.code), "{failure}");
        }
    }

    #[test]
    fn an_arbitrary_cursor_causes_no_panic(bytes in prop::collection::vec(any::<u8>(), 0..60), plausible in any::<bool>()) {
        let replica = Replica::with_all_rows();
        let mut bytes = bytes;
        if plausible && bytes.len() > 17 {
            bytes[..17].copy_from_slice(&[1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 9]);
        }
        let options = ScanOptions { cursor: Bytes::from(bytes), ..ScanOptions::default() };
        if let Err(error) = read::scan(&replica.view(), &collection("c"), &options) {
            let failure = Failure::from(error);
            prop_assert!(
                [Code::CursorInvalid, Code::Unavailable, Code::CollectionNotFound].contains(&failure.code), "{failure}"
            );
        }
    }
}
