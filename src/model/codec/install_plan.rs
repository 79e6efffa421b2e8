//! Encoding of an install plan, with which a node finishes an interrupted install at boot.

use super::frame::{self, FrameError};
use crate::log::{HardState, InstallPlan, LogStart};
use crate::types::Term;

const VERSION: u8 = 1;
const NAME: &[u8] = b"install plan";
/// The maximum size of an encoded plan.
pub const INSTALL_PLAN_BYTES_MAX: usize = 256;

pub fn encode_install_plan(plan: &InstallPlan) -> Vec<u8> {
    let InstallPlan { id, start, hard_state, generation } = plan;
    let (id, _) = id.0.as_chunks::<8>();
    let [a, b, c, d] = [0, 1, 2, 3].map(|nth| u64::from_le_bytes(id[nth]));
    let HardState { term, vote, commit } = *hard_state;
    let integers = [a, b, c, d, start.index, start.term.0, term.0, vote, commit, *generation];
    frame::encode_integers(VERSION, NAME, integers)
}

pub fn decode_install_plan(bytes: &[u8]) -> Result<InstallPlan, FrameError> {
    let [a, b, c, d, start_index, start_term, term, vote, commit, generation] =
        frame::decode_integers(VERSION, NAME, bytes)?;
    let mut id = [0; 32];
    for (bytes, integer) in id.as_chunks_mut::<8>().0.iter_mut().zip([a, b, c, d]) {
        *bytes = integer.to_le_bytes();
    }
    Ok(InstallPlan {
        id: ratoon_snapshot_proto::Digest(id),
        start: LogStart { index: start_index, term: Term(start_term) },
        hard_state: HardState { term: Term(term), vote, commit },
        generation,
    })
}

#[cfg(test)]
mod tests {
    use data_encoding::HEXLOWER;
    use proptest::prelude::*;

    use super::*;

    fn example() -> InstallPlan {
        InstallPlan {
            id: ratoon_snapshot_proto::Digest([7; 32]),
            start: LogStart { index: 1000, term: Term(3) },
            hard_state: HardState { term: Term(4), vote: 2, commit: 1000 },
            generation: 5,
        }
    }

    #[test]
    fn the_encoding_of_version_1_is_stable() {
        let golden = concat!(
            "010b8bbfa5",
            "0707070707070707070707070707070707070707070707070707070707070707",
            "e803000000000000",
            "0300000000000000",
            "0400000000000000",
            "0200000000000000",
            "e803000000000000",
            "0500000000000000",
        );
        let bytes = encode_install_plan(&example());
        assert_eq!(HEXLOWER.encode(&bytes), golden);
        assert_eq!(decode_install_plan(&bytes), Ok(example()));
    }

    proptest! {
        #[test]
        fn a_truncated_or_extended_plan_is_refused(cut in 0..80usize, extra in 1..9usize) {
            let whole = encode_install_plan(&example());
            prop_assert!(decode_install_plan(&whole[..cut.min(whole.len() - 1)]).is_err());
            let mut longer = whole;
            longer.extend(vec![0; extra]);
            prop_assert!(decode_install_plan(&longer).is_err());
        }
    }
}
