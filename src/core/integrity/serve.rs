//! Answers the calls of scrubs, which compare the nodes, and of repairs, which copy rows from them.
//!
//! Most calls read a *view*: the snapshot of the state that this node kept when it applied the entry at
//! `call.index`. A *stale* call instead reads whichever state the node had at the call `Open`.

use std::sync::Arc;

use super::{CallKind, Cause, Host, ScrubAnswer, ScrubCall, own_view};
use crate::files::{PackId, Packs};
use crate::kv::StoreFault;
use crate::proto::internal::v1::Verdict;
use crate::state::scrub::opened;
use crate::types::{Code, Failure, Index};

pub async fn answer(host: &Arc<dyn Host>, call: ScrubCall) -> Result<ScrubAnswer, Failure> {
    let ScrubCall { index, is_stale, kind } = call;
    let health = host.live().health();
    let bytes_max = host.options().scrub.range_bytes;
    let began_ms = host.elapsed_ms();
    let mut answer = ScrubAnswer::default();
    let view = || health.lock().view(index, is_stale);
    match kind.ok_or_else(malformed)? {
        CallKind::Open(refreshes) => {
            if is_stale {
                let view = own_view(host).ok().or_else(|| host.disk().remains());
                let view = view.ok_or_else(|| health.lock().not_at(Index::MAX))?;
                health.lock().keep_view((index, true), view);
            }
            // An error can be dropped here, because the next read reports the damage.
            answer.opened = opened(&*view()?).ok();
            if refreshes {
                match host.disk().refresh() {
                    Err(error) if error.fault == StoreFault::Corrupt => {
                        health.note_damage(Cause::Unreadable, error);
                    }
                    result => result?,
                }
            }
        }
        CallKind::Sums(wanted) => {
            let view = view()?;
            let sums = wanted.ranges.iter().map(|range| range.sum(&*view, bytes_max));
            answer.sums = sums.collect::<Result<_, _>>()?;
        }
        CallKind::Split(split) => {
            let range = split.range.ok_or_else(malformed)?;
            answer.cuts = range.cuts(&*view()?, split.part_bytes, bytes_max)?;
        }
        CallKind::Rows(range) => answer.rows = range.rows(&*view()?, bytes_max)?.1,
        CallKind::VerifyPack(id) => {
            let id = PackId::from_bytes(&id).ok_or_else(malformed)?;
            answer.is_pack_damaged = !Packs::new(host.clone()).verify(id).await?;
        }
        CallKind::Outvoted(Verdict { range, sum, reason }) => {
            // The node may have been repaired since, and have applied the entry again.
            let own = range.ok_or_else(malformed)?.sum(&*view()?, bytes_max)?;
            if own.is_whole() && Some(own) != sum {
                health.note_damage(Cause::Outvoted, reason);
            }
        }
        CallKind::Trust(trust) => health.note_trust(host.id(), trust),
        CallKind::Chain(count) => {
            let findings = health.lock();
            answer.chain = findings.chain.back_from(index).take(count as usize).collect();
            if answer.chain.is_empty() || findings.trusted().is_some() {
                return Err(findings.not_at(index));
            }
        }
    }
    host.live().note_failed_reads();
    Ok(ScrubAnswer {
        work_ms: host.elapsed_ms() - began_ms,
        is_damaged: health.mark().is_none(),
        ..answer
    })
}

fn malformed() -> Failure {
    Failure::new(Code::InvalidArgument, "the call of a scrub is malformed")
}
