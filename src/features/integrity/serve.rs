//! Serves the calls with which nodes compare their data. A repair fetches rows like a pull of key
//! ranges, through `ratoon_jobs::ranges::answer`.
//!
//! | call | this node |
//! |---|---|
//! | `Open` | confirms that it has a view for the later calls |
//! | `Refresh` | verifies its files, and empties its block cache |
//! | `Sums` | hashes ranges of rows |
//! | `Split` | proposes keys that divide a range |
//! | `VerifyPack` | checks its copy of a *pack*, an object with the content of files |
//! | `Outvoted` | learns that its rows differ from the majority's rows |
//! | `Trust` | learns that an operator has declared one node's data right |
//! | `Chain` | sends recent values of the running hash of all its writes |
//! | `Release` | sends only its version and its feature levels, as in every response |
//!
//! A *view* is the read-only snapshot of the state that this node kept when it applied the entry at
//! `call.index`. If it cannot reach that entry, the caller marks its calls as *stale*. The view is
//! then whichever state the node has at `Open`.

use std::sync::Arc;

use ratoon_api::parse::milliseconds;
use ratoon_files::Packs;
use ratoon_jobs::ranges::rows::sum_of;
use ratoon_model::kv::StoreFault;
use ratoon_model::pack::PackId;
use ratoon_model::proto::internal::v1::Verdict;
use ratoon_model::types::{Code, Failure, Index};

use super::ranges::cuts_of;
use super::state::opened;
use super::{CallKind, Cause, Host, ScrubAnswer, ScrubCall, own_view};

pub async fn answer(host: &Arc<dyn Host>, call: ScrubCall) -> Result<ScrubAnswer, Failure> {
    let ScrubCall { index, is_stale, kind } = call;
    let health = host.live().health();
    let bytes_max = host.options().scrub.range_bytes;
    let began = host.instant();
    let mut answer = ScrubAnswer::default();
    let view = || health.lock().view(index, is_stale);

    match kind.ok_or_else(malformed)? {
        CallKind::Open(_) => {
            if is_stale {
                keep_stale_view(host, index)?;
            }
            // An error can be dropped here, because the next read reports the corruption.
            answer.opened = opened(&*view()?).ok();
        }
        CallKind::Refresh(_) => refresh_disk(host)?,
        CallKind::Sums(wanted) => {
            let view = view()?;
            let sums = wanted.ranges.iter().map(|range| sum_of(&*view, range, bytes_max));
            answer.sums = sums.collect::<Result<_, _>>()?;
        }
        CallKind::Split(split) => {
            let range = split.range.ok_or_else(malformed)?;
            answer.cuts = cuts_of(&range, &*view()?, split.part_bytes, bytes_max)?;
        }
        CallKind::VerifyPack(id) => {
            let id = PackId::from_bytes(&id).ok_or_else(malformed)?;
            answer.is_pack_corrupt = !Packs::new(host.clone()).verify(id).await?;
        }
        CallKind::Outvoted(Verdict { range, sum, reason }) => {
            // Check the claim first: this node may have been repaired since the vote.
            let own = sum_of(&*view()?, &range.ok_or_else(malformed)?, bytes_max)?;
            if own.is_whole() && Some(own) != sum {
                health.note_corruption(Cause::Outvoted, reason);
            }
        }
        CallKind::Trust(trust) => health.note_trust(host.id(), trust),
        CallKind::Release(_) => {}
        CallKind::ContactsAfter(count) => answer.contacts = Some(host.contacts().after(count)),
        CallKind::Chain(count) => {
            let findings = health.lock();
            answer.chain = findings.chain.back_from(index).take(count as usize).collect();
            // A node that is replacing its state with a trusted node's state does not vote.
            if answer.chain.is_empty() || findings.trusted().is_some() {
                return Err(findings.not_at(index));
            }
        }
    }

    host.live().note_failed_reads();
    let release = host.release();
    Ok(ScrubAnswer {
        version: release.version.to_owned(),
        levels: Some(release.levels),
        work_ms: milliseconds(host.instant() - began),
        is_corrupt: health.mark().is_none(),
        ..answer
    })
}

/// Keeps the current state as the view for `index`. If the state could not be loaded, keeps what is
/// readable of it.
fn keep_stale_view(host: &Arc<dyn Host>, index: Index) -> Result<(), Failure> {
    let health = host.live().health();
    let view = own_view(host).ok().or_else(|| host.disk().remains());
    let view = view.ok_or_else(|| health.lock().not_at(Index::MAX))?;
    let is_stale = true;
    health.lock().keep_view((index, is_stale), view);
    Ok(())
}

/// Verifies the files of the database, and empties its cache. Corruption is noted, and is not an
/// error.
fn refresh_disk(host: &Arc<dyn Host>) -> Result<(), Failure> {
    match host.disk().refresh() {
        Err(error) if error.fault == StoreFault::Corrupt => {
            host.live().health().note_corruption(Cause::Unreadable, error);
            Ok(())
        }
        result => Ok(result?),
    }
}

fn malformed() -> Failure {
    Failure::new(Code::InvalidArgument, "the call of a scrub is malformed")
}
